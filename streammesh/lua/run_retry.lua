#!lua
-- Reopens a failed run and those of its descendants that the client has chosen. The first steps are applied atomically,
-- and run_retry_continue applies the others in pieces.
-- Uses chunks, retry_check, retry_steps, deferred_releases
-- KEYS 1 prefix of the shard
-- ARGV 1 token of this request  2 the first steps as JSON (see lib/retry_steps.lua), which begin with the failed run
--      3 the other steps, as a JSON list of entries for run_retry_continue
-- Returns 'ok' | 'changed' (a run is no longer as expected) | 'stopping <what>' (work is still running) |
--      'missing <run> <path>' (it is unknown whether the work was done). Only 'ok' changes anything. A repeated request
--      returns 'ok'.
-- Called by runs.run_store.Journal.reopen
local now = clock()
local token, steps, readers = ARGV[1], cjson.decode(ARGV[2]), {}
local root = steps[1].id

if redis.call('HGET', TAG .. 'run:' .. root, 'retried') == token then return 'ok' end
local problem = retry_problem(steps)
if problem then return problem end
defer_releases(root, cjson.decode(ARGV[3]))
for _, step in ipairs(steps) do apply_retry_step(root, token, step, readers, now) end
tell_readers(readers)
return 'ok'
