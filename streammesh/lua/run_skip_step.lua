#!lua flags=allow-oom
-- Completes an open command of a run, or the child of a failed run, with a result that an operator supplies.
-- Uses journal, late_outcomes, runs
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 command path  3 result (JSON)  4 operator name
--      5 unique call token, which makes a retry after a lost reply idempotent
--      6, 7 (optional) the ID of the child at that path and the journal's length, to keep the result for a retry of a
--      run that has ended
-- Returns 'ok' | 'closed <state>' (the run has ended) | 'not_open' | 'missing'
-- The command's work is cancelled as if the workflow had dropped it. A timer fires. A stuck or paused run keeps its
-- state.
-- Called by runs.run_store.Journal.skip
local now = clock()
local id, path = ARGV[1], ARGV[2]
local key = TAG .. 'run:' .. id
local run = redis.call('HMGET', key, 'state', 'open ' .. path, 'skipped', 'retries')
local state = run[1]
if not state then return 'missing' end
if run[3] == ARGV[5] then return 'ok' end
local ended = state == 'succeeded' or state == 'failed' or state == 'cancelled'
if ended and redis.call('LLEN', TAG .. 'journal:' .. id) ~= tonumber(ARGV[7] or '') then return 'closed ' .. state end
if not ended and not run[2] then return 'not_open' end
local at = iso(now)
local by = ',"by":' .. cjson.encode(ARGV[4]) .. ',"at":"' .. at .. '"}'
local record = '{"what":"done","of":' .. cjson.encode(path) .. ',"result":' .. ARGV[3] .. by
redis.call('HSET', key, 'skipped', ARGV[5])
if ended then
  -- The retry count limits the result to the next retry.
  redis.call('HSET', key, 'supplied ' .. path, run[4] or '0')
  expect_late_outcome(id, path, 'run ' .. ARGV[6])
  keep_late_outcome(id, path, 'run ' .. ARGV[6], record)
  local left = redis.call('PTTL', key)
  if left > 0 then redis.call('PEXPIRE', TAG .. 'large:' .. id, text(left)) end
else
  if string.sub(run[2], 1, 5) == 'timer' then record = '{"what":"fired","of":' .. cjson.encode(path) .. by end
  -- Close the command first, so that the cancellation is not recorded as its result.
  tell_run(id, path, record, now)
  release_command(id, path, run[2], now)
end
event('run.skip', 'run', id, 'msg', path .. ' by ' .. ARGV[4], 'at', at)
return 'ok'
