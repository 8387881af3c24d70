-- Tasks and runs that a gateway started for an outside caller.
-- Uses streams, enqueue, record_index, progress_watchers, waiters
--
-- The marks are entries of `waiters`, which every script that ends a task or run reads anyway. They are stored in
-- the form of unique keys that no task holds.
--   unique=~call/<ms>  the record is a call, and is kept for at least that long after its end
--   unique=~notify     enqueue a delivery when the call ends or asks its caller a question

local function is_gateway_call(waiters) return string.find(waiters or '', 'unique=~call/', 1, true) end

-- Enqueues the task that sends the push notifications of `call`. `happened` is 'ended' or 'asked'.
local function enqueue_delivery(call, happened, now)
  local stream = TAG .. 'tasks:streammesh.push'
  enqueue(stream, stream_kind(stream), 'streammesh.push', call .. '~push/' .. happened .. '.' .. text(now),
    '{"id":"' .. call .. '","event":"' .. happened .. '"}', '', {'key', call, 'deadline', '+86400000'}, now, iso(now))
end

-- Stops counting the run `id` toward its caller's quota.
local function uncount_run(id, now)
  if redis.call('HDEL', TAG .. 'run:' .. id, 'header.gateway.open') == 1 then index_run(id, now) end
end

-- Extends the retention of a call that has ended, and stops counting it as open. `id` is 'run <id>' or a task ID.
local function end_call(id, retention_ms, now)
  local run = string.match(id, '^run (.+)$')
  redis.call('PEXPIRE', TAG .. 'attached:' .. (run or id), retention_ms)
  if run then
    -- finish_run sets the expiry.
    uncount_run(run, now)
  else
    redis.call('PEXPIRE', TAG .. 'task:' .. id, retention_ms, 'GT')
    if redis.call('HDEL', TAG .. 'task:' .. id, 'header.gateway.open') == 1 then reindex_task(id, now) end
  end
end

-- Reverses `end_call` if the retried run `id` is a call. `head` is its record.
local function reopen_call(id, head, now)
  local owner = is_gateway_call(head.waiters) and head['header.gateway.call']
  if not owner then return end
  redis.call('PERSIST', TAG .. 'attached:' .. id)
  redis.call('HSET', TAG .. 'run:' .. id, 'header.gateway.open', owner, 'changed_at', iso(now))
  index_run(id, now)
end

-- Acts on the waiter `unique=<mark>` of a task or run that has ended.
local function end_marked(id, mark, now)
  if mark == '~notify' then return enqueue_delivery(string.match(id, '%S+$'), 'ended', now) end
  local retention_ms = string.match(mark, '^~call/(%d+)$')
  if retention_ms then end_call(id, retention_ms, now) end
end

-- Notifies the watchers of the run `id`. If the run is a call, also records the time of the change.
local function note_call_change(id, waiters, now)
  if is_gateway_call(waiters) then redis.call('HSET', TAG .. 'run:' .. id, 'changed_at', iso(now)) end
  tell_run_watchers(id, waiters)
end

-- Notes that the run `id`, which may be a call or its descendant, has opened a question to the caller or has closed any
-- question.
local function note_caller_question(id, opened, now)
  if string.sub(id, 1, 2) ~= 'r-' then return end
  -- The ID of a child starts with the ID of its parent.
  local call = string.match(id, '^[^:~/]*')
  local waiters = soft('HGET', TAG .. 'run:' .. call, 'waiters')
  note_call_change(call, waiters, now)
  if opened and has_waiter(waiters, 'unique=~notify') then enqueue_delivery(call, 'asked', now) end
end
