#!lua flags=allow-oom
-- Notes in a forwarded task that its proxy in the first shard starts an attempt. A cancellation or a deadline then ends
-- the task only after that proxy has stopped. Without the note, the task ends immediately, and its proxy never starts.
-- KEYS 1 prefix of the task's shard
-- ARGV 1 task ID  2 proxy ID  3 the proxy's agent
-- Returns {'ok', identity, enqueued_at, step} with '' for a missing field | {'closed'} (the task has ended, or is being
--      cancelled)
-- Called by tasks.proxies.Proxies.note_start
local key = TAG .. 'task:' .. ARGV[1]
local task = redis.call('HMGET', key, 'state', 'cancel', 'identity', 'enqueued_at', 'step')
if task[2] or task[1] ~= 'delayed' and task[1] ~= 'queued' and task[1] ~= 'running' then return {'closed'} end
redis.call('HSET', key, 'proxy', ARGV[2] .. ' ' .. ARGV[3])
return {'ok', task[3] or '', task[4] or '', task[5] or ''}
