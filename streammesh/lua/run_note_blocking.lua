#!lua flags=allow-oom
-- Records that a run's code is blocking its agent. If the agent then dies, no other agent tries the run.
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 run ID  3 file and line of the blocking code
-- Returns 'ok' | 'fenced' (this agent does not own the run)
-- A commit that makes progress clears the mark.
-- Called by agent.liveness.heartbeat.Heartbeat._report_blocking_run
local key = TAG .. 'run:' .. ARGV[2]
local run = redis.call('HMGET', key, 'state', 'agent')
if run[1] ~= 'running' or run[2] ~= ARGV[1] then return 'fenced' end
redis.call('HSET', key, 'wedged', ARGV[1], 'wedged_at', ARGV[3])
return 'ok'
