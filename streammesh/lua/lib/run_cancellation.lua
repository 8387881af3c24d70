-- How a run is cancelled, and how it ends without its agent.
-- Uses streams, journal, withheld_questions
-- Ends with runs

-- Returns whether a run may have something to clean up. Only a claim sets `client`, which outlasts a pause, a retry
-- and a continue-as-new, but not a replacement. A fork has the steps of its original.
local function has_begun(id)
  local head = soft('HMGET', TAG .. 'run:' .. id, 'client', 'forked_of') or {}
  return head[1] or head[2]
end

-- Ends an open run as cancelled, and makes its agent stop the running steps. The result, `retention_ms` and `commit`
-- are those of `finish_run`.
local function terminate_run(id, why, now, retention_ms, commit)
  local head = redis.call('HMGET', TAG .. 'run:' .. id, 'state', 'capability', 'version', 'entry', 'client')
  if head[4] then ack_and_delete(runs_of(head[2] or '', head[3]), {head[4]}) end
  -- Unlike the attempt, the entry tells this claim from that of a later run with the same ID.
  if head[1] == 'running' and head[5] then nudge(head[5], id, 'ended:' .. (head[4] or '')) end
  return finish_run(id, 'cancelled', why, retention_ms, now, commit)
end

local function is_open_run(id)
  local state = soft('HGET', TAG .. 'run:' .. id, 'state')
  return state and state ~= 'succeeded' and state ~= 'failed' and state ~= 'cancelled'
end

-- Cancels a run. A run that has begun is asked to stop, and cleans up when it can execute. Any other run ends now.
local function cancel_run(id, by, now)
  if has_begun(id) then return tell_cancel(id, by, now) end
  if not is_open_run(id) then return end
  -- A retry of the parent recognizes its child by this record.
  append_journal(id, '{"what":"cancel","by":' .. cjson.encode(by) .. ',"at":"' .. iso(now) .. '"}')
  terminate_run(id, 'cancelled by ' .. by .. ' before it began', now)
end
