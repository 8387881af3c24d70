-- Releases a dead agent's tasks that no agent takes over, if other work waits for them.
-- Uses streams, limits, tasks, orphans

-- Until a task has been idle for this long, it is left to a takeover.
local STRANDED_MS = 30000

-- Returns whether another capability waits for a limit of the task, or nil if none shares a limit with it.
local function blocks_others(task)
  local blocks
  for bucket in string.gmatch(task.slots, '%S+') do
    for _, queue in ipairs(queues_of(string.match(bucket, '^[^:]+'))) do
      if string.match(queue, '^[^:]+') ~= task.capability then
        blocks = blocks or redis.call('EXISTS', TAG .. 'turns:' .. queue) == 1
      end
    end
  end
  return blocks
end

-- Ends the task of a pending entry if it is cancelled, or requeues it if it blocks others. Any other task stays ahead
-- of its queue, and its agent may only be frozen. Returns true if the task needs another check later.
local function release_if_stranded(stream, agent, delivery, poison_deaths, now)
  local entry, idle_ms = delivery[1], delivery[3]
  local found = redis.call('XRANGE', stream, entry, entry)[1]
  local id = found and fields(found[2]).id
  local key = id and TAG .. 'task:' .. id
  local state = key and soft('HMGET', key, 'state', 'agent', 'entry', 'cancel', 'slots', 'capability') or {}
  if state[1] ~= 'running' or state[2] ~= agent or state[3] ~= entry or not (state[4] or state[5]) then return end
  local is_awaited = state[4] or blocks_others({slots = state[5], capability = state[6]})
  if is_awaited == nil then return end
  if not is_awaited or idle_ms < STRANDED_MS then return true end
  local task = fields(redis.call('HGETALL', key))
  ack_and_delete(stream, {entry})
  if not judge_orphan(id, task, poison_deaths, idle_ms, now) then return end
  redis.call('HDEL', key, 'agent')
  requeue_task(id, task, now)
end

-- Returns whether the agent's tasks need another check later.
local function release_stranded(agent, poison_deaths, now)
  local later = false
  for _, capability in ipairs(soft('SMEMBERS', TAG .. 'caps') or {}) do
    for _, lane in ipairs({'', ':high', ':low'}) do
      local stream = TAG .. 'tasks:' .. capability .. lane
      local exists = redis.call('EXISTS', stream) == 1
      for _, delivery in ipairs(exists and redis.pcall('XPENDING', stream, 'agents', '-', '+', 20000, agent) or {}) do
        later = release_if_stranded(stream, agent, delivery, poison_deaths, now) or later
      end
    end
  end
  return later
end
