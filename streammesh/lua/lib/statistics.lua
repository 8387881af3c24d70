-- Task counts and durations, for metrics and charts.

-- Adds `counts` (a flat list of names and numbers) to the totals of a capability and to the overall totals (`*`), which
-- have no histogram buckets. Every five minutes, saves a snapshot in an hourly hash. Charts show the differences.
local function count_tasks(capability, counts, now)
  local hour, minute = string.sub(iso(now), 1, 13), string.format('%02d', math.floor(now / 300000) % 12 * 5)
  for _, name in ipairs({capability or 'inbox', '*'}) do
    local totals, hourly = TAG .. 'totals:' .. name, TAG .. 'hour:' .. name .. ':' .. hour
    if soft('HEXISTS', hourly, minute) == 0 then
      local before, charted = {}, {'started', 'succeeded', 'failed', 'cancelled', 'expired', 'dead', 'retried',
        'wait_ms', 'run_ms'}
      for i, count in ipairs(soft('HMGET', totals, unpack(charted)) or {}) do
        before[i] = '"' .. charted[i] .. '":' .. text(finite(count) or 0)
      end
      soft('HSET', hourly, minute, '{' .. table.concat(before, ',') .. '}')
      redis.call('PEXPIRE', hourly, 93600000)
    end
    for i = 1, #counts, 2 do
      if name ~= '*' or not string.find(counts[i], '_to_', 1, true) then
        soft('HINCRBY', totals, counts[i], counts[i + 1])
      end
    end
  end
end
