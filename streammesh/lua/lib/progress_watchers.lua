-- Notifications about unfinished tasks and runs.
-- Uses waiters

-- Notifies the waiting clients of a new state or progress, if any of them watches the task.
local function tell_watchers(id, waiters, what)
  if not waiters or not string.find(waiters, 'watched', 1, true) then return end
  for client in string.gmatch(waiters, '%S+') do
    if is_client(client) then tell_client(client, id, 'nudge ' .. what) end
  end
end

-- The notification has a separate ID, because 'run <id>' addresses the agent that executes the run.
local function tell_run_watchers(id, waiters) tell_watchers('run ' .. id .. '/~changes', waiters, 'changed') end
