-- The tasks that `on_failure` starts.
-- Uses streams, dead_letters, enqueue

-- Returns the headers and options that the failure task takes from the record `task`, as the `extra` of `enqueue`.
local function failure_fields(id, task)
  local given = {correlation = task.correlation or id, causation = id, hops = task.hops, key = task.key,
    traceparent = task.traceparent}
  for name, value in pairs(task) do
    if string.sub(name, 1, 7) == 'header.' then given[name] = value end
  end
  -- The new task is no gateway call.
  given['header.gateway.call'], given['header.gateway.open'] = nil, nil
  given['header.failure.task'], given['header.failure.capability'] = id, task.capability
  given['header.failure.reason'] = task.state == 'expired' and 'expired' or task.reason or 'failed'
  given['header.failure.error'] = task.error or ''
  local extra = {}
  for name, value in pairs(given) do extra[#extra + 1], extra[#extra + 2] = name, value end
  return extra
end

-- Enqueues the failure task of a task that has just ended as dead or expired, if its capability declares one.
local function enqueue_failure_task(id, capability, now)
  local hook = soft('HGET', TAG .. 'cap:~on_failure', capability)
  -- A failure task has no failure task, so hooks cannot loop.
  if not hook or string.find(id, '~failure%-%x+$') then return end
  local task = fields(redis.call('HGETALL', TAG .. 'task:' .. id))
  -- A proxy passes its outcome to the original task, which then ends in the same way.
  if string.find(task.waiters or '', 'forwarded=', 1, true) then return end
  local payload = task.payload or '{}'
  if task.reason == 'invalid_payload' and not (string.find(payload, '^%s*{') and pcall(cjson.decode, payload)) then
    payload = '{}'
  end
  -- A task that is replayed, or whose ID is reused, can end again. Each end has its own failure task.
  local digest = redis.sha1hex((task.enqueued_at or '') .. ' ' .. (task.attempt or '0'))
  local hook_id, stream = id .. '~failure-' .. string.sub(digest, 1, 8), TAG .. 'tasks:' .. hook
  local extra = failure_fields(id, task)
  local status = enqueue(stream, stream_kind(stream), hook, hook_id, payload, '', extra, now, iso(now))
  if string.sub(status, 1, 8) == 'unusable' then
    write_dead_letter(hook, hook_id, payload, 'stream_unusable', 'it could not be enqueued: ' .. status, nil, nil,
      iso(now))
  end
end
