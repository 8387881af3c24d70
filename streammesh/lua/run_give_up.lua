#!lua flags=allow-oom
-- Releases a run that an agent could not execute. After too many tries, the run becomes stuck.
-- Uses list_updates, journal
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 run ID  3 attempt  4 reason  5 misfit (this agent's code does not match the journal, but another
--      agent's may) | storage (it is unavailable) | failed (any other cause)  6 tries after which the run is stuck
--      7 optional maximum backoff in ms. The backoff starts at two seconds and doubles. Without ARGV 7, the run is
--      queued immediately. For storage, no try is counted, and the backoff is ARGV 7. A missing encryption key is
--      reported as storage, with a reason.
-- Returns 'queued' | 'parked' | 'stuck' | 'fenced' (nothing changed: this attempt no longer owns the run)
-- Fence: the run must be running, and owned by this agent and attempt, so a repeated call returns 'fenced'.
-- A commit with records resets the try count.
-- Called by runs.run_store.Journal.give_up
local now = clock()
local agent, id, reason = ARGV[1], ARGV[2], ARGV[4]
local key = TAG .. 'run:' .. id
local run = redis.call('HMGET', key, 'state', 'agent', 'attempt', 'entry', 'capability', 'version', 'misfits', 'tries')
if run[1] ~= 'running' or run[2] ~= agent or run[3] ~= ARGV[3] then return 'fenced' end
local stream = runs_of(run[5], run[6])
redis.pcall('XACK', stream, 'agents', run[4])
redis.pcall('XDEL', stream, run[4])
local tries, outage = (tonumber(run[8]) or 0) + 1, ARGV[5] == 'storage'
if not outage and tries >= tonumber(ARGV[6]) then
  redis.call('HSET', key, 'state', 'stuck', 'error', reason)
  count_run(id, stream, nil, 'stuck', now)
  event('run.stuck', 'run', id, 'workflow', run[5], 'msg', reason, 'at', iso(now))
  return 'stuck'
end
redis.call('HSET', key, outage and 'missing_key' or 'tries', outage and reason or text(tries))
if ARGV[5] == 'misfit' then
  local misfits = run[7] or ''
  if not string.find(' ' .. misfits .. ' ', ' ' .. agent .. ' ', 1, true) then
    redis.call('HSET', key, 'misfits', misfits .. (misfits == '' and '' or ' ') .. agent)
    event('run.misfit', 'run', id, 'workflow', run[5], 'agent', agent, 'msg', reason, 'at', iso(now))
  end
end
local delay_ms = math.min(tonumber(ARGV[7]) or 0, outage and math.huge or 1000 * 2 ^ tries)
if delay_ms > 0 and soft('ZADD', TAG .. 'due', text(now + delay_ms), 'wake ' .. id) then
  redis.call('HSET', key, 'state', 'parked', outage and 'storage_retry_at' or 'retry_at', text(now + delay_ms))
  count_run(id, stream, nil, 'parked', now)
  return 'parked'
end
wake(id, run[5], run[6], now)
return 'queued'
