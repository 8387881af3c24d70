-- Makes the timers of runs wait for the signals that an SQL outbox has yet to deliver.
-- Each outbox has a field in `outbox:watermarks`: '<time> <stale after ms> <ms left to wait> <changed at> <row>'.

-- Returns the due time after which timers must wait, or infinity. Call it only when a timer is due, because it uses up
-- the wait. A gap between two calls counts as a second at most, so that downtime leaves the relay its chance.
local function wait_for_outboxes(now)
  local key, limit = TAG .. 'outbox:watermarks', math.huge
  for name, stored in pairs(fields(soft('HGETALL', key) or {})) do
    local time, stale_ms, left, changed_at, row = string.match(stored, '^(%d+) (%d+) (%d+) (%d+) (%S+)$')
    if time and left ~= '0' and now > time + stale_ms then
      left = math.max(0, left - math.min(1000, math.abs(now - changed_at)))
      redis.call('HSET', key, name, table.concat({time, stale_ms, text(left), text(now), row}, ' '))
      if left > 0 then
        limit = math.min(limit, tonumber(time))
      else
        event('outbox.stalled', 'outbox', name, 'msg', 'timers no longer wait for its signals', 'at', iso(now))
      end
    end
  end
  return limit
end
