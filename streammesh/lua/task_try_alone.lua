#!lua flags=allow-oom
-- Records whether a task that is suspected of crashing agents is being tried in isolation. If this agent dies too, the
-- crash counts against that task, and not against the suspects that are still waiting.
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 task ID  3 attempt  4 'now' (starting) | 'later' (waiting for its turn) | 'over' (the agent survived)
-- Returns 'ok' | 'fenced' (nothing changed: this attempt no longer owns the task)
-- Called by tasks.queue.Tasks.try_alone
local key = TAG .. 'task:' .. ARGV[2]
local task = redis.call('HMGET', key, 'state', 'agent', 'attempt')
if task[1] ~= 'running' or task[2] ~= ARGV[1] or task[3] ~= ARGV[3] then return 'fenced' end
redis.call('HSET', key, 'tried', ARGV[4] == 'later' and '0' or ARGV[3] .. (ARGV[4] == 'over' and '+' or ''))
if ARGV[4] == 'now' then redis.call('HSET', key, 'started_at', iso(clock())) end
return 'ok'
