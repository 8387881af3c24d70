#!lua flags=allow-oom
-- Notes in a forwarded task that its proxy in the first shard starts an attempt. A cancellation or a deadline then ends
-- the task only after that proxy has stopped. Without the note, the task ends immediately, and its proxy never starts.
-- That attempt may write the task's chunks and progress.
-- Uses chunks
-- KEYS 1 prefix of the task's shard
-- ARGV 1 task ID  2 proxy ID  3 the proxy's agent  4 its attempt  5 its failures
-- Returns {'ok', identity, enqueued_at, step} with '' for a missing field | {'closed'} (the task has ended, or is being
--      cancelled)
-- Called by tasks.proxies.Proxies.note_start
local id, proxy, attempt = ARGV[1], ARGV[2], ARGV[4]
local key = TAG .. 'task:' .. id
local task = redis.call('HMGET', key, 'state', 'cancel', 'identity', 'enqueued_at', 'step', 'proxy', 'proxy_attempt',
  'waiters', 'run')
local state = task[1]
if task[2] or state ~= 'delayed' and state ~= 'queued' and state ~= 'running' then return {'closed'} end
-- An agent that was frozen can send its note after that of the next attempt.
if string.match(task[6] or '', '^%S+') ~= proxy or (finite(task[7]) or 0) <= tonumber(attempt) then
  redis.call('HSET', key, 'proxy', proxy .. ' ' .. ARGV[3], 'proxy_attempt', attempt)
  -- While the task checks on its proxy, `attempt` is the fence of that check. The next claim updates it.
  if state ~= 'running' then redis.call('HSET', key, 'attempt', attempt) end
  if ARGV[5] ~= '0' then redis.call('HSET', key, 'failures', ARGV[5]) end
  if attempt ~= '1' then restart_chunks(id, attempt, task[8], task[9], task[5]) end
end
return {'ok', task[3] or '', task[4] or '', task[5] or ''}
