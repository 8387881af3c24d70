#!lua
-- Atomically starts the due occurrences of a schedule and sets its next occurrence.
-- Uses streams, schedule_starts, schedule_stops, run_statistics
-- KEYS 1 prefix of the shard
-- ARGV 1 name  2 revision and 3 next occurrence (epoch ms) as the caller read them  4 the new next occurrence in ms, or
--      ''  5 its due time in ms  6 number of missed occurrences
--      then per occurrence to start: its ID, its time (ISO 8601). With a deadline, ' <due time in ms>' follows.
--      optionally last: the IDs of earlier occurrences that no agent can execute, which do not count as an overlap
-- Returns 'ok' | 'stale' (nothing changed: the schedule has fired or changed since it was read) | 'missing' |
--      'unusable' (nothing started: the stream key has the wrong type) | 'waiting <ms until the next check>' (missed
--      occurrences wait for their turn, and the first of them is the next occurrence)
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
if is_stopped(schedule) then return 'stale' end
if not stream_kind(stream_of_schedule(schedule)) then return 'unusable' end
local ON_TIME_MS, MISSED_AFTER_MS = 5000, 60000
local stranded, newest = #ARGV % 2 == 1 and ARGV[#ARGV] or '', #ARGV - 1 - #ARGV % 2

local function time_of(i) return epoch_ms(string.sub(ARGV[i + 1], 1, 19) .. '.000Z') end
local function lateness(time) return now - time - 1000 * (finite(schedule.jitter) or 0) end

-- Returns the time up to which occurrences wait for their turn instead of being skipped, or nil outside a catch-up.
-- The field `catch_up` holds the next occurrence, the time of the next check, and this time if it is finite.
local function catch_up_end()
  if schedule.missed ~= 'all' or schedule.overlap ~= 'skip' then return nil end
  local first, check_at, final = string.match(schedule.catch_up or '', '^(%d+) (%d+) (%d*)$')
  if first ~= schedule.next then
    return (newest > 7 or lateness(tonumber(schedule.next)) > MISSED_AFTER_MS) and math.huge or nil
  end
  -- Another outage.
  if now > tonumber(check_at) + MISSED_AFTER_MS then return math.huge end
  if final ~= '' then return tonumber(final) end
  -- If two occurrences came due during one, the backlog grows. It would never end if later ones could join it.
  return newest > 7 and time_of(newest - 2) > (epoch_ms(schedule.last_at) or now) and time_of(newest) or math.huge
end

local function count_missed(count, why)
  redis.call('HINCRBY', key, 'missed_count', count)
  event('schedule.missed', 'schedule', name, 'count', count, 'msg', why, 'at', iso(now))
end

local waits_until, waiting, overdue = catch_up_end(), nil, 0
for i = 7, newest, 2 do
  local open = overlapped(schedule, stranded)
  local occurrence, due = string.match(ARGV[i + 1], '^(%S+) ?(%d*)$')
  if is_overdue(schedule, tonumber(due), now) then
    overdue = overdue + 1
  elseif open[1] and waits_until and time_of(i) <= waits_until then
    waiting = time_of(i)
    break
  elseif open[1] and schedule.overlap == 'skip' then
    redis.call('HINCRBY', key, 'skipped', 1)
    event('schedule.skipped', 'schedule', name, 'occurrence', occurrence, 'msg', open[#open] .. ' has not ended',
      'at', iso(now))
  else
    for _, old in ipairs(open) do cancel_occurrence(schedule, old, ARGV[i], now) end
    if not start_occurrence(name, schedule, ARGV[i], occurrence, tonumber(due), now) then return 'unusable' end
    if schedule.earlier then redis.call('HDEL', key, 'earlier') end
    schedule.earlier = nil
  end
end
if ARGV[6] ~= '0' then count_missed(ARGV[6], 'no agent fired the schedule in time') end
if overdue > 0 then count_missed(text(overdue), 'the deadline left no time to start') end
if waiting then
  -- Nothing reports the end of an occurrence to its schedule, so poll, less often the longer it takes.
  local wait = math.min(300000, math.max(250, math.floor((now - (epoch_ms(schedule.last_at) or now)) / 10)))
  redis.call('HSET', key, 'next', text(waiting), 'next_at', iso(waiting), 'catch_up',
    text(waiting) .. ' ' .. text(now + wait) .. ' ' .. (waits_until < math.huge and text(waits_until) or ''))
  redis.call('ZADD', TAG .. 'due', text(now + wait), 'schedule ' .. name)
  return 'waiting ' .. text(wait)
end
if waits_until == math.huge and newest >= 7 and ARGV[4] ~= '' and lateness(time_of(newest)) > ON_TIME_MS then
  -- The next occurrence must not be skipped only because this one started late.
  redis.call('HSET', key, 'catch_up', ARGV[4] .. ' ' .. ARGV[5] .. ' ')
elseif schedule.catch_up then
  redis.call('HDEL', key, 'catch_up')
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
