-- Prepares a finished task for another life, after a manual retry, a replay or the retry of its run.
-- Uses chunks

-- Removes the outcome, the retry budget and the dead letter of the task `id`, whose record is `task`. The attempt
-- number stays, because it is a fencing token.
local function reset_task(id, task)
  local key = TAG .. 'task:' .. id
  -- The entry ID is '' if the dead letter could not be written.
  if task.letter and task.letter ~= '' then soft('XDEL', TAG .. 'dead:' .. task.capability, task.letter) end
  redis.call('PERSIST', key)
  redis.call('HDEL', key, 'failures', 'deaths', 'tried', 'error', 'error_detail', 'reason', 'letter', 'finished_at',
    'result', 'cancel', 'deadline', 'progress', 'to', 'chosen', 'refused', 'first_attempt_at', 'proxy', 'cause_data')
  task.deadline, task.to, task.refused, task.first_attempt_at = nil, nil, nil, nil
  if task.state == 'succeeded' and task.waiters then
    -- Clients expect no further reply after a success. See `may_have_unread` in store/reply_listener.py.
    task.waiters = string.gsub(task.waiters, '%S+', function(waiter) return string.find(waiter, '^%x+$') and '' end)
    redis.call('HSET', key, 'waiters', task.waiters)
  end
  reopen_chunks(id, task.waiters)
end

-- Notes in the run's `large:` hash how many attempts the task of a retried step has made.
local function note_attempts(run, id, attempts)
  local large = TAG .. 'large:' .. run
  if attempts > (finite(soft('HGET', large, 'attempts ' .. id)) or 0) then
    soft('HSET', large, 'attempts ' .. id, text(attempts))
  end
end

-- Notes the attempts of a step's task that was cancelled or has expired. The journal has no count for such an end, and
-- the record may expire before the run is retried.
local function note_stopped_step(run, path, id)
  local attempts = finite(soft('HGET', TAG .. 'task:' .. id, 'attempt'))
  -- Otherwise the run is gone, and the hash would never expire.
  if attempts and (soft('HEXISTS', TAG .. 'run:' .. run, 'open ' .. path) == 1
    or redis.call('EXISTS', TAG .. 'large:' .. run) == 1) then
    note_attempts(run, id, attempts)
  end
end

-- Adds the attempts of the step's earlier tasks to the `extra` of `enqueue`.
local function continue_attempts(run, id, extra)
  local attempts = soft('HGET', TAG .. 'large:' .. run, 'attempts ' .. id)
  if attempts then extra[#extra + 1], extra[#extra + 2] = 'attempt', attempts end
end
