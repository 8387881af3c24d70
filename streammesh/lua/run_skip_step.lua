#!lua flags=allow-oom
-- Completes an open command of a run with a result that an operator supplies.
-- Uses journal, runs
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 command path  3 result (JSON)  4 operator name
--      5 unique call token, which makes a retry after a lost reply idempotent
-- Returns 'ok' | 'closed <state>' (the run has ended) | 'not_open' | 'missing'
-- The command's work is cancelled as if the workflow had dropped it. A timer fires. A stuck or paused run keeps its
-- state.
-- Called by runs.run_store.Journal.skip
local now = clock()
local id, path = ARGV[1], ARGV[2]
local key = TAG .. 'run:' .. id
local run = redis.call('HMGET', key, 'state', 'open ' .. path, 'skipped')
local state = run[1]
if not state then return 'missing' end
if run[3] == ARGV[5] then return 'ok' end
if state == 'succeeded' or state == 'failed' or state == 'cancelled' then return 'closed ' .. state end
if not run[2] then return 'not_open' end
local at = iso(now)
local by = ',"by":' .. cjson.encode(ARGV[4]) .. ',"at":"' .. at .. '"}'
local record = '{"what":"done","of":' .. cjson.encode(path) .. ',"result":' .. ARGV[3] .. by
if string.sub(run[2], 1, 5) == 'timer' then record = '{"what":"fired","of":' .. cjson.encode(path) .. by end
redis.call('HSET', key, 'skipped', ARGV[5])
-- Close the command first, so that the cancellation is not recorded as its result.
tell_run(id, path, record, now)
release_command(id, path, run[2], now)
event('run.skip', 'run', id, 'msg', path .. ' by ' .. ARGV[4], 'at', at)
return 'ok'
