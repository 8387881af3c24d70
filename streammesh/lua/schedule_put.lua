#!lua
-- Makes a schedule, or changes it: its definition, and when it is next due. The same definition again changes nothing,
-- but for the order of the keys of its input. A change that leaves the times alone keeps the next occurrence.
-- KEYS 1 prefix of the shard
-- ARGV 1 name  2 first occurrence, ms since 1970 ('' when there is none)  3 when that is due, ms  4 what an interval
--      counts from, ms  5 the other agent whose declared schedule an agent may replace, or ''
--      then the definition as pairs, always all of them ('' for what is not given)
-- Returns 'created' | 'changed' | 'unchanged' | 'taken' (a third agent has declared it meanwhile: nothing is changed)
-- Called by scheduling.schedules.Schedules.put
local wrong = check_types('due', 'zset', 'schedules', 'set')
if wrong then return wrong end
local now = clock()
local name = ARGV[1]
local key = TAG .. 'schedule:' .. name
local known = fields(redis.call('HGETALL', key))
local same, input, declared = known.state, nil, ''
local TIMES = {cron = true, every = true, tz = true, start = true, ['end'] = true}
local same_times = known.state == 'active' and finite(known.next) and finite(known.anchor)
-- The digest of the input is the same for keys in any order. Earlier schedules have none.
local ignored = known.digest and 'input' or 'digest'
for i = 6, #ARGV, 2 do
  if ARGV[i] == 'input' then input = ARGV[i + 1] end
  if ARGV[i] == 'declared' then declared = ARGV[i + 1] end
  if ARGV[i] ~= ignored and (known[ARGV[i]] or '') ~= ARGV[i + 1] then
    same = false
    if TIMES[ARGV[i]] then same_times = false end
  end
end
if declared ~= '' and known.declared and known.declared ~= declared and known.declared ~= ARGV[5] then
  return 'taken'
end
if same then
  if input and input ~= known.input then redis.call('HSET', key, 'input', input) end
  return 'unchanged'
end
for i = 6, #ARGV, 2 do
  if ARGV[i + 1] == '' then
    redis.call('HDEL', key, ARGV[i])
  else
    redis.call('HSET', key, ARGV[i], ARGV[i + 1])
  end
end
local state = not same_times and ARGV[2] == '' and 'ended' or known.state == 'paused' and 'paused' or 'active'
local anchor = same_times and known.anchor or ARGV[4]
redis.call('HSET', key, 'state', state, 'anchor', anchor, known.state and 'changed_at' or 'created_at', iso(now))
redis.call('HINCRBY', key, 'revision', 1)
redis.call('SADD', TAG .. 'schedules', name)
if same_times then
  -- The jitter may have changed. The caller's due time does not apply to an overdue occurrence, or after a firing.
  if ARGV[2] == known.next then
    redis.call('ZADD', TAG .. 'due', ARGV[3], 'schedule ' .. name)
  else
    redis.call('ZADD', TAG .. 'due', 'NX', known.next, 'schedule ' .. name)
  end
elseif state == 'active' then
  redis.call('HSET', key, 'next', ARGV[2], 'next_at', iso(tonumber(ARGV[2])))
  redis.call('ZADD', TAG .. 'due', ARGV[3], 'schedule ' .. name)
else
  redis.call('HDEL', key, 'next', 'next_at')
  redis.call('ZREM', TAG .. 'due', 'schedule ' .. name)
end
event('schedule.' .. (known.state and 'changed' or 'created'), 'schedule', name, 'at', iso(now))
return known.state and 'changed' or 'created'
