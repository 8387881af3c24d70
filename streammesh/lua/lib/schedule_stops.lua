-- The mark of a schedule that was deleted from its agent's code.
--
-- A stopped schedule keeps its state, its next occurrence and a timer. The field `stopped` repeats the next occurrence.
-- They differ if release 0.7 has fired the schedule since, which voids the mark.

local function is_stopped(schedule) return schedule.stopped == (schedule.next or 'none') end

local function mark_stopped(key) redis.call('HSET', key, 'stopped', redis.call('HGET', key, 'next') or 'none') end

-- Removes the mark. An occurrence that has passed is then due, so the schedule's `missed` policy applies.
local function revive_schedule(name, schedule, now)
  redis.call('HDEL', TAG .. 'schedule:' .. name, 'stopped')
  if not is_stopped(schedule) then return end
  if (finite(schedule.next) or math.huge) <= now then
    redis.call('ZADD', TAG .. 'due', text(now), 'schedule ' .. name)
  end
  event('schedule.revived', 'schedule', name, 'at', iso(now))
end
