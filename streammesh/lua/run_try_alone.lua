#!lua flags=allow-oom
-- Records that a run suspected of crashing several agents is about to execute in isolation. If this agent dies too, the
-- crash counts against the run.
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 run id  3 attempt
-- Returns 'ok' | 'fenced' (nothing changed: this attempt no longer owns the run)
-- A commit that makes progress clears the mark.
-- Called by runs.run_store.Journal.try_alone
local key = TAG .. 'run:' .. ARGV[2]
local run = redis.call('HMGET', key, 'state', 'agent', 'attempt')
if run[1] ~= 'running' or run[2] ~= ARGV[1] or run[3] ~= ARGV[3] then return 'fenced' end
redis.call('HSET', key, 'tried', ARGV[3])
return 'ok'
