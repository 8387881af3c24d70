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

-- Returns what prevents the `steps` (see lib/retry_steps.lua), or nil. Sets the `result` of each `work` step.
local function retry_problem(steps)
  for _, step in ipairs(steps) do
    if step.type == 'work' then
      local result, problem = late_result(step.id, step.target, step.path, step.kind)
      if problem then return problem end
      step.result = result
    elseif step.type == 'rewrite' and (redis.call('HGET', TAG .. 'run:' .. step.id, 'state') ~= step.state
      or redis.call('LLEN', TAG .. 'journal:' .. step.id) ~= step.length) then
      return 'changed'
    end
  end
end
