-- Task counts and durations, for metrics and charts.

-- Adds `counts` (a flat list of names and numbers) to the totals of a capability and to the overall totals (`*`), which
-- have no histogram buckets. Saves a snapshot in an hourly hash every five minutes, and in a short-lived one every
-- 30 seconds. Charts show the differences.
local function count_tasks(capability, counts, now)
  local hour, minute = string.sub(iso(now), 1, 13), string.format('%02d', math.floor(now / 300000) % 12 * 5)
  local half_minute = string.format('%02d:%02d', math.floor(now / 60000) % 60, math.floor(now / 30000) % 2 * 30)
  for _, name in ipairs({capability or 'inbox', '*'}) do
    local totals, hourly = TAG .. 'totals:' .. name, TAG .. 'hour:' .. name .. ':' .. hour
    local fine = hourly .. ':fine'
    if soft('HEXISTS', fine, half_minute) ~= 1 then
      local before, charted = {}, {'started', 'succeeded', 'failed', 'cancelled', 'expired', 'dead', 'retried',
        'wait_ms', 'run_ms'}
      for i, count in ipairs(soft('HMGET', totals, unpack(charted)) or {}) do
        before[i] = '"' .. charted[i] .. '":' .. text(finite(count) or 0)
      end
      local snapshot = '{' .. table.concat(before, ',') .. '}'
      soft('HSET', fine, half_minute, snapshot)
      redis.call('PEXPIRE', fine, 3900000)
      if soft('HSETNX', hourly, minute, snapshot) == 1 then redis.call('PEXPIRE', hourly, 93600000) end
    end
    for i = 1, #counts, 2 do
      if name ~= '*' or not string.find(counts[i], '_to_', 1, true) then
        soft('HINCRBY', totals, counts[i], counts[i + 1])
      end
    end
  end
end
