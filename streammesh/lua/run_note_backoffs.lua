#!lua flags=allow-oom
-- Stores the failed attempts of a run's unfinished local steps for its next claim. See agent/runs/step_backoffs.py.
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 run id  3 attempt  4 the backoffs (JSON)
-- Returns 'ok' | 'fenced' (nothing changed: this attempt no longer owns the run)
-- Called by runs.run_store.Journal.note_backoffs
local key = TAG .. 'run:' .. ARGV[2]
local run = redis.call('HMGET', key, 'state', 'agent', 'attempt')
if run[1] ~= 'running' or run[2] ~= ARGV[1] or run[3] ~= ARGV[3] then return 'fenced' end
redis.call('HSET', key, 'backoffs', ARGV[4])
return 'ok'
