-- Finished tasks run again.
-- Uses tasks

-- Queues the finished task `id` again, with a fresh budget, and takes its dead letter away: the entry `letter` in the
-- letters of `capability`, or, where that is '', the one that its record names. `word` is the call's own, so that
-- asking again is no second run. Returns 'ok <id>' | 'open <state>' | 'missing' | 'message' (the letter was one)
-- | 'unwanted <run> <path>' (it is a step of that run, which has gone on or ended without it; nothing changed)
local function retry_task(id, capability, letter, word, now)
  local kept
  if letter ~= '' then
    local got = redis.pcall('XRANGE', TAG .. 'dead:' .. capability, letter, letter)
    kept = not got.err and got[1] and fields(got[1][2]) or nil
    if kept then id = kept.id end
  end
  local key = TAG .. 'task:' .. id
  local got = redis.pcall('HGETALL', key)
  local r = got.err and {} or fields(got)
  local is_message = kept and string.sub(kept.reason or '', 1, 8) == 'message_'
  if not r.state and kept and not got.err and not is_message then
    r = {state = 'dead', capability = capability, payload = kept.payload, letter = letter}
  end
  if is_message then return 'message' end
  if r.retried == word then return 'ok ' .. id end
  if not r.state or (letter ~= '' and not kept) then return 'missing' end
  if r.state == 'queued' or r.state == 'delayed' or r.state == 'running' then return 'open ' .. r.state end
  if r.run and r.step and redis.pcall('HGET', TAG .. 'run:' .. r.run, 'open ' .. r.step) ~= 'task ' .. id then
    -- The next agent would cancel it at once, and its outcome would be gone.
    return 'unwanted ' .. r.run .. ' ' .. r.step
  end
  redis.call('PERSIST', key)
  redis.call('HDEL', key, 'failures', 'deaths', 'tried', 'error', 'error_detail', 'reason', 'letter', 'finished_at',
    'result', 'cancel', 'deadline', 'progress', 'to', 'chosen', 'refused', 'first_attempt_at')
  r.deadline, r.to, r.refused, r.first_attempt_at = nil, nil, nil, nil
  -- One that holds up its key is still the first of it.
  if not r.slots then
    redis.call('HDEL', key, 'place')
    r.place = nil
  end
  redis.call('HSET', key, 'capability', r.capability, 'payload', r.payload or '{}', 'enqueued_at', iso(now),
    'retried', word)
  requeue_task(id, r, now)
  -- It has its unique key again, unless another one has it by now.
  for name in string.gmatch(r.waiters or '', 'unique=(%S+:%S+)') do
    soft('SET', TAG .. 'unique:' .. name, id .. ' 0', 'NX')
  end
  -- A letter that could not be kept has no place ('').
  if r.letter and r.letter ~= '' then redis.pcall('XDEL', TAG .. 'dead:' .. r.capability, r.letter) end
  if letter ~= '' and letter ~= r.letter then redis.pcall('XDEL', TAG .. 'dead:' .. capability, letter) end
  event('task.retried', 'task', id, 'capability', r.capability, 'at', iso(now))
  return 'ok ' .. id
end
