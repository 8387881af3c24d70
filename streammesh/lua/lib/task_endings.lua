-- Ends tasks. Only task_settle has its own code for that, because it batches its writes.
-- Uses dead_letters, list_updates, replies, deadlines, limits, statistics, failure_tasks

-- Returns the ms for which to keep the record of a dead task: a week, or its retention if that is longer.
local function dead_retention(task) return text(math.max(604800000, retention_of(task))) end

-- Emits the event of any end but a success. Further arguments are fields and values.
local function announce_end(id, capability, state, why, now, ...)
  event('task.' .. state, 'task', id, 'capability', capability or 'inbox', 'msg', why, 'at', iso(now), ...)
end

-- Ends a task as 'cancelled', 'expired' or 'dead'. `task` is its record, and gets the new state. The caller removes it
-- from its stream or queue. `retention_ms` optionally replaces the retention of its capability.
-- A producer may cancel, but lacks the permissions for a failure task. `expire_task` and `bury_task` add that task.
local function end_task(id, task, state, why, now, retention_ms)
  local key, capability, is_dead = TAG .. 'task:' .. id, task.capability or 'inbox', state == 'dead'
  task.state = state
  redis.call('HSET', key, 'state', state, 'error', why, 'finished_at', iso(now))
  if task.due then redis.call('HDEL', key, 'due') end
  task.kept_ms = tonumber(retention_ms or is_dead and dead_retention(task) or retention_of(task))
  redis.call('PEXPIRE', key, text(task.kept_ms))
  unwatch_deadline(id, task.deadline)
  left_running(id, task, is_dead and 'dead' or true, now)
  note_ended(state .. ':' .. capability, {id})
  local msg = state == 'cancelled' and string.match(why, '^cancelled (by .*)') or why
  announce_end(id, capability, state, msg, now, unpack(is_dead and {'reason', task.reason} or {}))
  count_tasks(capability, {state, 1}, now)
  notify_waiters(id, task, state, why, now)
end

-- Ends a task whose deadline has passed. Returns the result of `inherited_expiry`.
local function expire_task(id, task, why, now)
  end_task(id, task, 'expired', why, now)
  enqueue_failure_task(id, task.capability or 'inbox', now)
  return inherited_expiry(id)
end

-- Dead-letters a task. The dead letter is kept until it is replayed or removed.
local function bury_task(id, task, reason, why, now, detail)
  local key = TAG .. 'task:' .. id
  task.capability, task.reason = task.capability or 'inbox', reason
  local letter = write_dead_letter(task.capability, id, task.payload, reason, why, task.attempt, task.agent, iso(now))
  redis.call('HSET', key, 'capability', task.capability, 'reason', reason, 'letter', letter)
  -- Do not keep the traceback of an earlier attempt.
  if detail and detail ~= '' then redis.call('HSET', key, 'error_detail', detail)
  else redis.call('HDEL', key, 'error_detail') end
  end_task(id, task, 'dead', why, now)
  enqueue_failure_task(id, task.capability, now)
end
