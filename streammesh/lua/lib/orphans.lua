-- Decides whether a dead agent's task may continue.
-- Uses task_endings

-- Counts an agent death against a task. Returns the count, and whether the task is poison. A task is poison after
-- `threshold` deaths if the agent died within a second of starting it, and after twice as many in any case, because a
-- long task is often just a bystander. `idle` is the ms since the last lease renewal.
local function count_death(id, task, threshold, idle, now)
  local deaths, attempt = finite(task.deaths) or 0, task.attempt or ''
  -- After two deaths, or one in a batch, the task is tried alone. A death before its turn is another task's fault.
  local tried = deaths > 0 and task.tried
  local outlived = tried == attempt .. '+'
  local blamed = not tried or tried == attempt or outlived
  if blamed then deaths = deaths + 1 end
  task.deaths = text(deaths)
  redis.call('HSET', TAG .. 'task:' .. id, 'deaths', task.deaths)
  -- The task must crash an agent twice in isolation, because agents also die for other reasons.
  local died_early = not (outlived or tried and deaths <= threshold)
    and (task.started_at or '') >= iso(now - idle - 1000)
  return deaths, blamed and (deaths >= 2 * threshold or deaths >= threshold and died_early)
end

-- Returns whether the queued or running task of a dead agent may continue. If not, ends it as cancelled or as poison.
-- `task` is its record. The caller removes its entry, or chooses where it continues.
local function judge_orphan(id, task, poison_deaths, idle_ms, now)
  if task.cancel then
    end_task(id, task, 'cancelled', 'cancelled by ' .. task.cancel, now)
    return false
  end
  if task.state ~= 'running' then return true end
  local deaths, poisoned = count_death(id, task, poison_deaths, idle_ms, now)
  event('task.reclaimed', 'task', id, 'capability', task.capability or 'inbox', 'agent', task.agent or '', 'deaths',
    deaths, 'at', iso(now))
  if not poisoned then return true end
  bury_task(id, task, 'poison', 'its agent died ' .. deaths .. ' times while running it', now)
  -- Remove the owner, so that a late settle from that agent does not look like a repeat and return 'ok'.
  redis.call('HDEL', TAG .. 'task:' .. id, 'agent')
  return false
end
