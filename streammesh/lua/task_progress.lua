#!lua flags=allow-oom
-- Records the progress of a running attempt.
-- Uses progress_watchers, proxy_attempts
-- KEYS 1 prefix of the shard
-- ARGV 1 id  2 agent  3 attempt  4 progress (JSON)
-- Returns 'ok' | 'stale'
-- Called by tasks.queue.Tasks.progress
local key = TAG .. 'task:' .. ARGV[1]
local task = redis.call('HMGET', key, 'state', 'agent', 'attempt', 'waiters')
local is_owner = task[1] == 'running' and task[2] == ARGV[2] and task[3] == ARGV[3]
if not (is_owner or is_proxy_attempt(ARGV[1], ARGV[2], ARGV[3])) then return 'stale' end
redis.call('HSET', key, 'progress', ARGV[4])
tell_watchers(ARGV[1], task[4], 'progress')
return 'ok'
