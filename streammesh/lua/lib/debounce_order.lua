-- Keeps the debounced tasks of one key in order: each stays delayed until the previous one has ended.

-- The unfinished tasks of a key form a list through the record fields `debounce_after` and `debounce_next`. The field
-- `debounce` names the Redis key that points at the newest of them.

-- The waiter that makes a task call `leave_debounce` when it ends. It is stored in the form of a unique key that no
-- task holds.
local DEBOUNCE_WAITER = 'unique=debounce'
-- The key is deleted when its last task ends. The TTL, in ms, is for tasks that an earlier release ended.
local DEBOUNCE_TTL = 30 * 86400000

local function is_unfinished(id)
  local state = id and soft('HGET', TAG .. 'task:' .. id, 'state')
  return state == 'queued' or state == 'delayed' or state == 'running'
end

-- Adds the task `id` to the list of the debounce key `name`.
local function join_debounce(name, id)
  local key = TAG .. 'task:' .. id
  local task = redis.call('HMGET', key, 'debounce', 'waiters')
  if task[1] then return end
  redis.call('HSET', key, 'debounce', name, 'waiters', (task[2] and task[2] .. ' ' or '') .. DEBOUNCE_WAITER)
end

-- Makes `id` the newest task of the debounce key `name`, behind the task `previous` if that is unfinished.
local function append_debounced(name, id, previous, wait, now)
  join_debounce(name, id)
  if is_unfinished(previous) then
    join_debounce(name, previous)
    redis.call('HSET', TAG .. 'task:' .. previous, 'debounce_next', id)
    redis.call('HSET', TAG .. 'task:' .. id, 'debounce_after', previous)
  end
  redis.call('SET', TAG .. 'debounce:' .. name, id .. ' ' .. text(now), 'PX', text(wait + DEBOUNCE_TTL))
end

-- The task `id` has ended. The next one waits for the task before `id` instead, or starts when it is due.
local function leave_debounce(id, now)
  local key = TAG .. 'task:' .. id
  local task = redis.call('HMGET', key, 'debounce', 'debounce_after', 'debounce_next')
  redis.call('HDEL', key, 'debounce_after', 'debounce_next')
  local previous, following = is_unfinished(task[2]) and task[2], is_unfinished(task[3]) and task[3]
  if previous and following then
    redis.call('HSET', TAG .. 'task:' .. previous, 'debounce_next', following)
    redis.call('HSET', TAG .. 'task:' .. following, 'debounce_after', previous)
  elseif following then
    redis.call('HDEL', TAG .. 'task:' .. following, 'debounce_after')
    local due = finite(redis.call('HGET', TAG .. 'task:' .. following, 'due'))
    if due then soft('ZADD', TAG .. 'due', 'XX', text(due), 'task:' .. following) end
  end
  local name = TAG .. 'debounce:' .. (task[1] or '')
  if string.match(soft('GET', name) or '', '^%S+') ~= id then return end
  if previous then
    redis.call('SET', name, previous .. ' ' .. text(now), 'PX', text(DEBOUNCE_TTL))
  else
    redis.call('DEL', name)
  end
end
