#!lua
-- Atomically starts the due occurrences of a schedule and sets its next occurrence.
-- Uses streams, journal, schedule_starts
-- KEYS 1 prefix of the shard
-- ARGV 1 name  2 revision and 3 next occurrence (epoch ms) as the caller read them  4 the new next occurrence in ms, or
--      ''  5 its due time in ms  6 retention ms of a replaced task  7 number of missed occurrences
--      then per occurrence to start: its ID, its time (ISO 8601)
--      optionally last: the ID of an earlier occurrence that no agent can execute, which does not count as an overlap
-- Returns 'ok' | 'stale' (nothing changed: the schedule has fired or changed since it was read) | 'missing' |
--      'unusable' (nothing started: the stream key has the wrong type)
-- Called by scheduling.schedules.Schedules.fire
local type_error = check_types('due', 'zset', 'schedules', 'set')
if type_error then return type_error end
local now = clock()
local name = ARGV[1]
local key = TAG .. 'schedule:' .. name
local schedule = fields(redis.call('HGETALL', key))
if not schedule.state then
  redis.call('ZREM', TAG .. 'due', 'schedule ' .. name)
  return 'missing'
end
if schedule.state ~= 'active' or schedule.revision ~= ARGV[2] or schedule.next ~= ARGV[3] then return 'stale' end
if not stream_kind(schedule.task and TAG .. 'tasks:' .. schedule.task
  or runs_of(schedule.workflow or '', schedule.version)) then
  return 'unusable'
end
local stranded = #ARGV % 2 == 0 and ARGV[#ARGV]
for i = 8, #ARGV - 1, 2 do
  local busy = schedule.overlap ~= 'allow' and schedule.last ~= stranded and last_is_running(schedule)
  if busy and schedule.overlap == 'skip' then
    redis.call('HINCRBY', key, 'skipped', 1)
    event('schedule.skipped', 'schedule', name, 'occurrence', ARGV[i + 1], 'msg', schedule.last .. ' has not ended',
      'at', iso(now))
  else
    if busy then cancel_last(schedule, ARGV[i], ARGV[6], now) end
    if not start_occurrence(name, schedule, ARGV[i], ARGV[i + 1], now) then return 'unusable' end
  end
end
if ARGV[7] ~= '0' then
  redis.call('HINCRBY', key, 'missed_count', ARGV[7])
  event('schedule.missed', 'schedule', name, 'count', ARGV[7], 'msg', 'no agent fired the schedule in time',
    'at', iso(now))
end
if ARGV[4] == '' then
  redis.call('HSET', key, 'state', 'ended')
  redis.call('HDEL', key, 'next', 'next_at')
  redis.call('ZREM', TAG .. 'due', 'schedule ' .. name)
else
  redis.call('HSET', key, 'next', ARGV[4], 'next_at', iso(tonumber(ARGV[4])))
  redis.call('ZADD', TAG .. 'due', ARGV[5], 'schedule ' .. name)
end
return 'ok'
