#!lua flags=allow-oom
-- Stores the limits that an agent declares, and the capabilities that use them. An operator's override stays until it
-- is reset.
-- Uses limits, limit_changes
-- KEYS 1 prefix of the shard
-- ARGV 1 number of limits, then seven values per limit: name, concurrency, rate, per (s), burst (each '' if unlimited),
--      each ('key' or ''), strict ('1', 'stop' or '')
--      then two values per capability: its name, and '<order> <limit names>' (or '' if it has no limits)
-- Returns 'ok' | 'more' (call limit_act with 'reopen' for the remaining keys)
-- Called by limits.limit_store.Limits.declare
local type_error = check_types('gated', 'hash')
if type_error then return type_error end
local now = clock()
local capabilities_at = 3 + 7 * tonumber(ARGV[1]) - 1
local previous = {}
for i = 2, capabilities_at - 1, 7 do
  previous[ARGV[i]] = limit_of(ARGV[i])
  local key = TAG .. 'limit:' .. ARGV[i]
  redis.call('HSET', key, 'each', ARGV[i + 5], 'strict', ARGV[i + 6],
    'declared', ARGV[i + 1] .. ',' .. ARGV[i + 2] .. ',' .. ARGV[i + 3] .. ',' .. ARGV[i + 4])
  if redis.call('HEXISTS', key, 'by') == 0 then
    redis.call('HSET', key, 'concurrency', ARGV[i + 1], 'rate', ARGV[i + 2], 'per', ARGV[i + 3], 'burst', ARGV[i + 4])
  end
  soft('SADD', TAG .. 'limits', ARGV[i])
end

local changed = {}
for i = capabilities_at, #ARGV, 2 do
  local before = redis.call('HGET', TAG .. 'gated', ARGV[i])
  local gates = ARGV[i + 1] ~= '' and ARGV[i + 1] or before and 'over'
  if gates and gates ~= before then
    redis.call('HSET', TAG .. 'gated', ARGV[i], gates)
    for _, lane in ipairs({'', ':high', ':low'}) do reopen_later(ARGV[i] .. lane) end
  end
  if gates then changed[#changed + 1] = ARGV[i] end
end

-- Limit name -> the capabilities that use it.
local waiting = {}
local gated = redis.call('HGETALL', TAG .. 'gated')
for i = 1, #gated, 2 do
  for name in names_of(gated[i + 1]) do waiting[name] = (waiting[name] and waiting[name] .. ' ' or '') .. gated[i] end
end
for _, name in ipairs(soft('SMEMBERS', TAG .. 'limits') or {}) do
  soft('HSET', TAG .. 'limit:' .. name, 'capabilities', waiting[name] or '')
end
for name, before in pairs(previous) do limit_written(name, before, now) end
for _, capability in ipairs(changed) do
  for _, lane in ipairs({'', ':high', ':low'}) do ring_bell(capability .. lane, now) end
  if gates_of(capability) == 'over' then no_more_lines(capability) end
end
return reopen_page(now)
