-- Applies a changed limit to the tasks that already wait for it.
-- Uses limits, buckets

-- The most waiting keys that one call visits, so that a long queue does not block Redis.
local REOPEN_PAGE = 500

-- Schedules a new turn for every key that waits in `queue`. The hash `reopening` has the next key to visit.
local function reopen_later(queue)
  if redis.call('EXISTS', TAG .. 'wait:' .. queue) == 1 then soft('HSET', TAG .. 'reopening', queue, '!') end
end

-- Gives the next page of scheduled keys a turn. Returns 'more' if the caller must call again, and otherwise 'ok'.
local function reopen_page(now)
  local left = REOPEN_PAGE
  for queue, from in pairs(fields(soft('HGETALL', TAG .. 'reopening') or {})) do
    local gates = gates_of(string.match(queue, '^[^:]+')) or 'over'
    while from and left > 0 do
      local member = (soft('ZRANGEBYLEX', TAG .. 'wait:' .. queue, '[' .. from, '+', 'LIMIT', 0, 1) or {})[1]
      local key = member and string.match(member, '^[^ ]*')
      if key then set_turn(queue, gates, key, 0) end
      from, left = key and key .. '!', left - 1
    end
    ring_bell(queue, now)
    if from then
      redis.call('HSET', TAG .. 'reopening', queue, from)
      return 'more'
    end
    redis.call('HDEL', TAG .. 'reopening', queue)
  end
  return 'ok'
end

-- Call this after writing the limit `name`, with the result of `limit_of` from before the write.
local function limit_written(name, before, now)
  LIMITS[name] = nil
  local limit = limit_of(name)
  if limit.concurrency == before.concurrency and limit.gap == before.gap and limit.burst == before.burst
    and limit.each == before.each then
    return
  end
  if not limit.each then speed_up(limit, name, before.gap, now, now) end
  for _, queue in ipairs(queues_of(name)) do
    -- Only a per-key limit sets keys aside.
    if before.each then reopen_later(queue) else ring_bell(queue, now) end
  end
end
