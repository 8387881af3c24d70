-- Task deadlines, which are tracked in `due`.

-- Schedules the task's expiry, so that it ends even if no agent claims it.
local function watch_deadline(id, deadline)
  local at = deadline and finite(deadline)
  if at then soft('ZADD', TAG .. 'due', text(at), 'deadline ' .. id) end
end

-- Returns the ms until the next due item as a string, or '' if there is none. A score of -inf is due immediately, so
-- that `due_fire` removes its member.
local function until_due(now)
  local head = redis.pcall('ZRANGE', TAG .. 'due', 0, 0, 'WITHSCORES')
  local first = tonumber(head[2])
  return first and first < 1e15 and text(math.max(0, first - now)) or ''
end

-- Cancels the expiry of a finished task.
local function unwatch_deadline(id, deadline)
  if deadline then soft('ZREM', TAG .. 'due', 'deadline ' .. id) end
end

-- Returns '<id> <capability> <sender> <flow>' if the task has its sender's deadline, and otherwise nil. No caller
-- chose that deadline for this task, so an agent logs the expiry.
local function inherited_expiry(id)
  local task = redis.call('HMGET', TAG .. 'task:' .. id, 'inherited_deadline', 'deadline', 'capability', 'causation',
    'correlation')
  if not task[1] or task[1] ~= task[2] then return nil end
  return table.concat({id, task[3] or 'inbox', task[4] or '-', task[5] or '-'}, ' ')
end
