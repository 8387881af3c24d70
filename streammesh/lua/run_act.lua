#!lua flags=allow-oom
-- Terminates, pauses or resumes a run for an operator.
-- Uses streams, list_updates, journal, run_cancellation, run_limits
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 terminate | pause | resume  3 operator name
--      The action `accept` resumes the run, and accepts the changed arguments that have made it stuck.
-- Returns 'ok' | 'closed <state>' | 'unchanged <state>' | 'missing'
-- A running run pauses once its local steps have finished and are journaled, or when its agent dies.
-- Called by runs.run_store.Journal.act
local now = clock()
local id, action, by = ARGV[1], ARGV[2], ARGV[3]
local key = TAG .. 'run:' .. id
local run = redis.call('HMGET', key, 'state', 'entry', 'capability', 'version', 'client', 'changes')
local state = run[1]
if not state then return 'missing' end
if state == 'succeeded' or state == 'failed' or state == 'cancelled' then return 'closed ' .. state end
local stream = runs_of(run[3], run[4])
if action == 'terminate' then
  terminate_run(id, 'terminated by ' .. by, now)
elseif action == 'pause' then
  if state == 'paused' then return 'unchanged paused' end
  local already_paused = redis.call('HSET', key, 'paused', by) == 0
  if state == 'running' then
    if run[5] then nudge(run[5], id, 'pause') end
  else
    if run[2] then ack_and_delete(stream, {run[2]}) end
    redis.call('HSET', key, 'state', 'paused', 'agent', '')
    count_run(id, stream, state, 'paused', now)
  end
  if already_paused and state ~= 'stuck' then return 'unchanged paused' end
elseif action == 'resume' or action == 'accept' then
  if state ~= 'paused' and state ~= 'stuck' then
    -- An agent that is still executing the run could not read an acceptance, so its pause stays.
    return action == 'resume' and redis.call('HDEL', key, 'paused') == 1 and 'ok' or 'unchanged ' .. state
  end
  if action == 'accept' then
    action = 'resume'
    if run[6] then
      -- An agent of 0.8 lists no digests, and its changes are accepted as a whole.
      append_journal(id, '{"what":"patched","path":"accepted/","name":"accepted changes, which need agents of 0.8",' ..
        (string.match(run[6], '^{("covers":"%x*",)') or '') ..
        '"after":0,"by":' .. cjson.encode(by) .. ',"at":"' .. iso(now) .. '"}')
      by = by .. ', accepting changed arguments'
    end
  end
  redis.call('HDEL', key, 'paused', 'error', 'changes', 'deaths', 'tries', 'misfits', 'wedged', 'wedged_at', 'tried')
  -- The journal has no record of a resume, so a history needs `<journal length>:<time>` of the latest ones.
  local resumes = string.match(string.sub(redis.call('HGET', key, 'resumes') or '', -400), ' .*') or ''
  local length = soft('LLEN', TAG .. 'journal:' .. id) or 0
  redis.call('HSET', key, 'resumes', resumes .. ' ' .. text(length) .. ':' .. text(now))
  local begins = finite(redis.call('HGET', key, 'begins'))
  if begins and begins > now and soft('ZADD', TAG .. 'due', text(begins), 'wake ' .. id) then
    -- The run has a delayed start.
    redis.call('HSET', key, 'state', 'parked')
    count_run(id, stream, state, 'parked', now)
  else
    redis.call('HDEL', key, 'begins')
    wake_in_turn(id, run[3], run[4], now, state)
  end
end
event('run.' .. action, 'run', id, 'msg', 'by ' .. by, 'at', iso(now))
return 'ok'
