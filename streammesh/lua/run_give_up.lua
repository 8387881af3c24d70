#!lua flags=allow-oom
-- Hands a run back that an agent could not execute; it is stuck when that was tried often enough.
-- Uses list_updates, journal
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 run id  3 attempt  4 why, in words  5 misfit (the agent's code does not fit the journal: others may
--      have what does) | failed (anything else)  6 after so many times it is stuck  7 the longest wait, in ms: it is
--      parked for two seconds, and twice as long each time (may be left out: it is queued at once)
-- Returns 'queued' | 'parked' | 'stuck' | 'fenced' (no longer this attempt's run; nothing was changed)
-- Fence: the head is running, owned by this agent, in this attempt. A second call is 'fenced'. A commit with records
-- begins the count anew.
-- Called by runs.run_store.Journal.give_up
local now = clock()
local me, id, why = ARGV[1], ARGV[2], ARGV[4]
local key = TAG .. 'run:' .. id
local r = redis.call('HMGET', key, 'state', 'agent', 'attempt', 'entry', 'capability', 'version', 'misfits', 'tries')
if r[1] ~= 'running' or r[2] ~= me or r[3] ~= ARGV[3] then return 'fenced' end
local stream = runs_of(r[5], r[6])
redis.pcall('XACK', stream, 'agents', r[4])
redis.pcall('XDEL', stream, r[4])
local tries = (tonumber(r[8]) or 0) + 1
if tries >= tonumber(ARGV[6]) then
  redis.call('HSET', key, 'state', 'stuck', 'error', why)
  count_run(id, stream, nil, 'stuck', now)
  event('run.stuck', 'run', id, 'workflow', r[5], 'msg', why, 'at', iso(now))
  return 'stuck'
end
redis.call('HSET', key, 'tries', text(tries))
if ARGV[5] == 'misfit' then
  local misfits = r[7] or ''
  if not string.find(' ' .. misfits .. ' ', ' ' .. me .. ' ', 1, true) then
    redis.call('HSET', key, 'misfits', misfits .. (misfits == '' and '' or ' ') .. me)
    event('run.misfit', 'run', id, 'workflow', r[5], 'agent', me, 'msg', why, 'at', iso(now))
  end
end
local wait = math.min(tonumber(ARGV[7]) or 0, 1000 * 2 ^ tries)
if wait > 0 and soft('ZADD', TAG .. 'due', text(now + wait), 'wake ' .. id) then
  redis.call('HSET', key, 'state', 'parked', 'retry_at', text(now + wait))
  count_run(id, stream, nil, 'parked', now)
  return 'parked'
end
wake(id, r[5], r[6], now)
return 'queued'
