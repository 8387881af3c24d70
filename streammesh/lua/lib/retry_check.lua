-- Checks a retry that the client has planned (see runs/retry/reopen.py), without writing.
-- Uses journal, late_outcomes, shared_tasks, waiters

-- Returns the record of work that succeeded after the run had stopped waiting for it, or '' if it did not succeed.
-- Otherwise returns nil and the problem. Sets the step's `shared` to the ID of a task that other callers may have.
local function late_result(step)
  local run, id, path, kind = step.id, step.failed_task or step.target, step.path, step.kind
  local target, record
  if kind == 'open' or step.failed_task then target, record = late_outcome(run, path) end
  if step.failed_task and target ~= 'task ' .. id then target, record = nil, nil end
  if target then id = string.match(target, '^task (.+)$') or target end
  local work = redis.pcall('HMGET', key_of(id), 'state', 'result', 'finished_at', 'waiters', 'cancel', 'run', 'retried')
  -- A client may have used the ID of a joined task again.
  if id ~= step.target and not (id == target or work[6] == run or is_waiting_run(work[4], run)) then work = {} end
  local state, shared = work[1], (kind == 'open' or step.failed_task) and is_shared(work[4])
  step.shared = shared and not (work[3] and has_one_caller(id)) and id
  if state and (state == 'queued' or state == 'delayed' or state == 'running' or not work[3]) then
    if shared and not work[5] then return '' end
    return nil, 'stopping ' .. (string.find(id, ' ', 1, true) and id or 'task ' .. id)
  end
  -- An operator may have replayed the dead task of an auction.
  if kind == 'failed' and not (shared or step.failed_task and work[7]) then return record or '' end
  if state == 'succeeded' or state == 'done' then return outcome(path, 'succeeded', work[2] or 'null', work[3]) end
  if record or state then return record or '' end
  return nil, 'missing ' .. run .. ' ' .. path
end

-- Returns what prevents the `steps` (see lib/retry_steps.lua), or nil. Sets the `result` of each `work` step.
local function retry_problem(steps)
  for _, step in ipairs(steps) do
    if step.type == 'work' then
      local result, problem = late_result(step)
      if problem then return problem end
      step.result = result
    elseif step.type == 'rewrite' and (redis.call('HGET', TAG .. 'run:' .. step.id, 'state') ~= step.state
      or redis.call('LLEN', TAG .. 'journal:' .. step.id) ~= step.length) then
      return 'changed'
    end
  end
end
