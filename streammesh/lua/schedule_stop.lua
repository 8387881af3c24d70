#!lua flags=allow-oom
-- Stops a schedule that its agent no longer declares, revives it, or moves the timer of a stopped schedule.
-- Uses schedule_stops
-- KEYS 1 prefix of the shard
-- ARGV 1 name  2 stop | revive | wait  3 the revision that the caller read  4 wait: the timer's new time in epoch ms
-- Returns 'ok' | 'stale' (nothing changed: the schedule was changed, removed, stopped or revived since it was read)
-- Called by scheduling.stops.Stops._run
local type_error = check_types('due', 'zset')
if type_error then return type_error end
local now = clock()
local name, action = ARGV[1], ARGV[2]
local key = TAG .. 'schedule:' .. name
local schedule = fields(redis.call('HGETALL', key))
if not schedule.declared or schedule.revision ~= ARGV[3] or is_stopped(schedule) == (action == 'stop') then
  return 'stale'
end
if action == 'stop' then
  mark_stopped(key)
  event('schedule.stopped', 'schedule', name, 'msg', 'agent ' .. schedule.declared .. ' no longer declares it',
    'at', iso(now))
elseif action == 'revive' then
  revive_schedule(name, schedule, now)
elseif schedule.state == 'active' then
  redis.call('ZADD', TAG .. 'due', ARGV[4], 'schedule ' .. name)
end
return 'ok'
