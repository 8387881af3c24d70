#!lua
-- Pauses, resumes, removes or triggers a schedule for an operator.
-- Uses streams, schedule_starts, schedule_stops
-- KEYS 1 prefix of the shard
-- ARGV 1 name  2 pause | resume | remove | run  3 operator name  4 the revision that the caller read, or ''
--      resume: 5 next occurrence in epoch ms, or ''  6 its due time in ms
--      run: 5 ID of the task or run to start, regardless of overlap  6 its occurrence time (ISO 8601)
-- Returns 'ok' | 'unchanged <state>' | 'stale' (nothing changed: the revision differs) | 'missing' | 'unusable' |
--      'other <id>' (run: the call was merged into that unique or debounced task)
-- Called by scheduling.schedules.Schedules.act
local type_error = check_types('due', 'zset', 'schedules', 'set')
if type_error then return type_error end
local now = clock()
local name, action, by = ARGV[1], ARGV[2], ARGV[3]
local key = TAG .. 'schedule:' .. name
local schedule = fields(redis.call('HGETALL', key))
if not schedule.state then return 'missing' end
local member, stopped = 'schedule ' .. name, is_stopped(schedule)
if action == 'pause' then
  if schedule.state ~= 'active' then return 'unchanged ' .. schedule.state end
  redis.call('ZREM', TAG .. 'due', member)
  redis.call('HSET', key, 'state', 'paused', 'paused', by)
  redis.call('HDEL', key, 'next', 'next_at')
elseif action == 'resume' then
  if schedule.state == 'active' and stopped then return 'unchanged stopped' end
  if schedule.state ~= 'paused' then return 'unchanged ' .. schedule.state end
  if schedule.revision ~= ARGV[4] then return 'stale' end
  redis.call('HDEL', key, 'paused')
  if ARGV[5] == '' then
    redis.call('HSET', key, 'state', 'ended')
  else
    redis.call('HSET', key, 'state', 'active', 'next', ARGV[5], 'next_at', iso(tonumber(ARGV[5])))
    redis.call('ZADD', TAG .. 'due', ARGV[6], member)
  end
elseif action == 'remove' then
  if ARGV[4] ~= '' and schedule.revision ~= ARGV[4] then return 'stale' end
  redis.call('ZREM', TAG .. 'due', member)
  redis.call('DEL', key)
  redis.call('SREM', TAG .. 'schedules', name)
elseif action == 'run' then
  if not stream_kind(stream_of_schedule(schedule)) then return 'unusable' end
  -- A retry after a lost reply.
  if schedule.last == ARGV[5] then return 'ok' end
  local previous, earlier = schedule.last, overlapped(schedule, '')
  if not start_occurrence(name, schedule, ARGV[5], ARGV[6], now, now) then return 'unusable' end
  -- They may outlast this one. The bound keeps the scripts short if nothing ever finishes.
  if earlier[1] and schedule.last ~= previous then
    redis.call('HSET', key, 'earlier', table.concat(earlier, ' ', 1, math.min(#earlier, 100)))
  end
end
if stopped and (action == 'pause' or action == 'resume') then mark_stopped(key) end
event('schedule.' .. action, 'schedule', name, 'msg', 'by ' .. by, 'at', iso(now))
return action == 'run' and schedule.last ~= ARGV[5] and 'other ' .. schedule.last or 'ok'
