-- Checks a retry that the client has planned (see runs/retry/reopen.py), without writing.
-- Uses journal, late_outcomes

-- Returns the record of work that succeeded after the run had stopped waiting for it, or '' if it did not succeed.
-- Otherwise returns nil and the problem.
local function late_result(run, id, path, kind)
  local target, record
  if kind == 'open' then target, record = late_outcome(run, path) end
  if target then id = string.match(target, '^task (.+)$') or target end
  local work = redis.pcall('HMGET', key_of(id), 'state', 'result', 'finished_at')
  local state = work[1]
  if state and (state == 'queued' or state == 'delayed' or state == 'running' or not work[3]) then
    return nil, 'stopping ' .. (string.find(id, ' ', 1, true) and id or 'task ' .. id)
  end
  if kind == 'failed' then return '' end
  if state == 'succeeded' or state == 'done' then return outcome(path, 'succeeded', work[2] or 'null', work[3]) end
  if record or state then return record or '' end
  return nil, 'missing ' .. run .. ' ' .. path
end

-- Returns what prevents the retry of `runs`, or nil. Sets the `result` of their work. See run_retry.lua.
local function retry_problem(runs)
  for _, run in ipairs(runs) do
    if redis.call('HGET', TAG .. 'run:' .. run.id, 'state') ~= run.state
      or redis.call('LLEN', TAG .. 'journal:' .. run.id) ~= run.length then
      return 'changed'
    end
    for _, work in ipairs(run.work) do
      local result, problem = late_result(run.id, work[1], work[2], work[3])
      if problem then return problem end
      work.result = result
    end
  end
end
