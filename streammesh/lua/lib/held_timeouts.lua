-- Keeps the timeouts around a run's work effective while timers wait for an outbox (see outbox_watermarks.lua).
-- Such a timeout waits only if a signal could beat it, and even then it precedes a late result of its block.
-- Its open command ends with 'timeout <n>', where n is the number of the first asyncio task that the block can create.
-- The run's head has these fields:
--   working      the attempt whose last commit waited for work, and for no signal
--   held         the paths of the timeouts that wait
--   signalled_at when a delayed signal last reached the run or a descendant. It has beaten the earlier timeouts.

-- Returns 'signal' if the run or an awaited descendant waits for one, 'work' if it waits only for results, or else ''.
-- `known` caches the results by run.
local function waits_of_run(id, known)
  if known[id] then return known[id] end
  local head = fields(soft('HGETALL', TAG .. 'run:' .. id) or {})
  local working = head.state == 'running' and head.working == head.attempt
  local found = working and 'work' or ''
  local parsed, names = pcall(cjson.decode, not working and head.waits or '[]')
  for _, name in ipairs(parsed and type(names) == 'table' and names or {}) do
    -- An outbox sends no updates.
    if string.sub(name, 1, 7) ~= 'update ' then found = 'signal' end
  end
  for name, target in pairs(head) do
    if found == 'signal' then break end
    if string.find(name, '^open ') and not (string.find(target, '^timer ') or string.find(target, ' detached$')) then
      local child = string.match(target, '^child (%S+)')
      -- Only a parked run's list of signals is current.
      if head.state == 'parked' then found = 'work' end
      if child and waits_of_run(child, known) == 'signal' then found = 'signal' end
    end
  end
  known[id] = found
  return found
end

-- If the timer is a due timeout that no signal has beaten, returns its n and the field `held`.
local function unbeaten_timeout(id, path, now)
  local head = soft('HMGET', TAG .. 'run:' .. id, 'open ' .. path, 'signalled_at', 'held') or {}
  local due, first_task = string.match(head[1] or '', '^timer (%d+).* timeout (%d+)$')
  due = tonumber(due) or math.huge
  if due - 1 <= now and due > (finite(head[2]) or 0) then return tonumber(first_task), head[3] or '' end
end

-- Returns whether a signal could make an ancestor cancel the run. The waits of a running one may be unknown.
local function ancestor_may_listen(id, known)
  local parent = soft('HGET', TAG .. 'run:' .. id, 'parent')
  for _ = 1, 100 do
    local head = parent and soft('HMGET', TAG .. 'run:' .. parent, 'state', 'parent', 'finished_at') or {}
    if not head[1] or head[3] then return false end
    local waits = waits_of_run(parent, known)
    if waits == 'signal' or waits == '' and head[1] ~= 'parked' then return true end
    parent = head[2]
  end
  -- The remaining ancestors are unknown.
  return true
end

-- Returns whether a due timer must wait for the outbox. A sleep must, because the run may check for a signal after it.
local function hold_timer(id, path, known, now)
  local is_timeout, paths = unbeaten_timeout(id, path, now)
  if not is_timeout then return true end
  if waits_of_run(id, known) == 'work' and not ancestor_may_listen(id, known) then return false end
  if not string.find(paths .. ' ', ' ' .. path .. ' ', 1, true) then
    redis.call('HSET', TAG .. 'run:' .. id, 'held', paths .. ' ' .. path)
  end
  return true
end

-- Returns the path of a command's asyncio task, with a dot after each part.
local function task_prefix(path)
  local scope = string.match(path, '^(.*):')
  return scope and scope .. '.' or ''
end

-- Removes and returns those of the held timeouts `paths` whose block has issued the command at `path`.
local function take_enclosing_timeouts(id, paths, path, now)
  local issuer, kept, taken = task_prefix(path), {''}, {}
  for timer in string.gmatch(paths, '%S+') do
    local owner, stays = task_prefix(timer), true
    if string.sub(issuer, 1, #owner) == owner then
      local first_task = unbeaten_timeout(id, timer, now)
      stays = first_task and issuer ~= owner and (tonumber(string.match(issuer, '^%d+', #owner + 1)) or -1) < first_task
      if first_task and not stays then taken[#taken + 1] = timer end
    end
    if stays then kept[#kept + 1] = timer end
  end
  if #kept > 1 then
    redis.call('HSET', TAG .. 'run:' .. id, 'held', table.concat(kept, ' '))
  else
    redis.call('HDEL', TAG .. 'run:' .. id, 'held')
  end
  return taken
end

-- Lets the work that a delayed signal causes precede the overdue timeouts of its run and of that run's ancestors.
local function note_delayed_signal(id, now)
  for _ = 1, 100 do
    local head = id and soft('HMGET', TAG .. 'run:' .. id, 'state', 'parent') or {}
    if not head[1] then return end
    redis.call('HSET', TAG .. 'run:' .. id, 'signalled_at', text(now))
    id = head[2]
  end
end
