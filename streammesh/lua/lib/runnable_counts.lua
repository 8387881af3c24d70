-- Work that an agent could start now and that the queue lengths do not show. Autoscalers read it.
-- Uses newest_entries, overview_counts, first_unread

-- How many tasks of `key` may start under the per-key `limits` (their names and hashes), at most `waiting`.
-- `firsts` are the IDs at the head of the key's queues.
local function room_of_key(key, waiting, firsts, limits, now)
  local room = waiting
  for name, limit in pairs(limits) do
    local bucket = name .. ':' .. key
    if finite(limit.concurrency) then
      local free = finite(limit.concurrency) - (see('SCARD', TAG .. 'slots:' .. bucket) or 0)
      -- In strict order a task keeps its slot while it waits for its next attempt.
      for _, id in ipairs(firsts) do free = free + (see('SISMEMBER', TAG .. 'slots:' .. bucket, id) or 0) end
      room = math.min(room, free)
    end
    local taken = math.max(0, (finite(see('GET', TAG .. 'rate:' .. bucket)) or 0) - now)
    if finite(limit.rate) and finite(limit.per) then
      room = math.min(room, math.floor((finite(limit.burst) or 1) - taken * limit.rate / limit.per / 1000))
    elseif taken > 0 then
      -- Without a rate, only `Throttled` sets that time.
      room = 0
    end
  end
  return math.max(0, room)
end

-- How many waiting tasks of the capability `name` its per-key limits would let start. Looks at the next `most` keys of
-- each priority level. Each further key that is not held back counts as one task.
local function room_by_key(name, most, now)
  local limits, room, waiting, firsts = {}, 0, {}, {}
  for limit_name in string.gmatch(string.sub(see('HGET', TAG .. 'gated', name) or '', 6), '%S+') do
    local limit = fields(see('HGETALL', TAG .. 'limit:' .. limit_name) or {})
    if limit.each == 'key' then limits[limit_name] = limit end
  end
  for _, lane in ipairs({'', ':high', ':low'}) do
    local stream, turns, line = TAG .. 'tasks:' .. name .. lane, TAG .. 'turns:' .. name .. lane,
      TAG .. 'wait:' .. name .. lane
    -- An agent has to read these entries before their keys are known.
    room = room + math.max(0, (see('XLEN', stream) or 0) - (see('XPENDING', stream, 'agents') or {0})[1])
    for _, key in ipairs(see('ZRANGE', turns, 0, most - 1) or {}) do
      local from, to = '[' .. key .. ' ', '(' .. key .. '!'
      local first = (see('ZRANGE', line, from, to, 'BYLEX', 'LIMIT', 0, 1) or {})[1]
      waiting[key], firsts[key] = (waiting[key] or 0) + (see('ZLEXCOUNT', line, from, to) or 0), firsts[key] or {}
      firsts[key][#firsts[key] + 1] = first and string.match(first, '%S+$')
    end
    room = room + math.max(0, (see('ZCOUNT', turns, '-inf', '(inf') or 0) - most)
  end
  for key, count in pairs(waiting) do room = room + room_of_key(key, count, firsts[key], limits, now) end
  return room
end

-- The kind ('task' or 'workflow') and name of the work that a member of `due` makes ready, if any.
local function work_of(member)
  local id = string.match(member, '^task:(.+)$')
  if id then return 'task', see('HGET', TAG .. 'task:' .. id, 'capability') end
  local kind, name = string.match(member, '^(%a+) (%S+)')
  if kind == 'run' or kind == 'wake' or kind == 'end' then
    return 'workflow', see('HGET', TAG .. 'run:' .. name, 'capability')
  elseif kind == 'schedule' then
    local target = see('HMGET', TAG .. 'schedule:' .. name, 'task', 'workflow') or {}
    return target[1] and 'task' or 'workflow', target[1] or target[2]
  end
end

-- Returns the name, the queued and claimed entries, and the age in ms of the oldest queued one, for each of the streams
-- `prefix .. name` that has entries.
local function backlogs(prefix, names, now)
  local rows = {}
  for _, name in ipairs(names or {}) do
    if (see('XLEN', TAG .. prefix .. name) or 0) > 0 then
      local waiting, held, _, since = count_stream(TAG .. prefix .. name)
      rows[#rows + 1] = {name, waiting + held, math.max(0, now - (since or now))}
    end
  end
  return rows
end

-- Returns the topic, the group and the age in ms of its oldest unread message, or 0, for each declared subscription.
local function subscription_lags(now)
  local rows = {}
  for topic, declared in pairs(fields(see('HGETALL', TAG .. 'topic:~declared') or {})) do
    local stream = TAG .. 'topic:' .. topic
    for _, flat in ipairs(see('EXISTS', stream) == 1 and see('XINFO', 'GROUPS', stream) or {}) do
      local group = fields(flat)
      if string.find(' ' .. declared .. ' ', ' ' .. group.name .. ' ', 1, true) then
        local entry = first_unread(stream, group)
        rows[#rows + 1] = {topic, group.name, entry and math.max(1, now - string.match(entry[1], '^%d+')) or 0}
      end
    end
  end
  return rows
end

-- Returns the number of overdue timers; the kind and name of the work of the first `most`; `room_by_key` for each of
-- the capabilities `names`; the ms by which the first timer is overdue; the `backlogs` of inboxes and of workflow
-- versions; and `subscription_lags`.
local function count_runnable(most, names)
  local now, due, rooms = clock(), {}, {}
  for _, member in ipairs(see('ZRANGE', TAG .. 'due', '-inf', text(now), 'BYSCORE', 'LIMIT', 0, most) or {}) do
    local kind, name = work_of(member)
    if name then due[#due + 1] = {kind, name} end
  end
  for i, name in ipairs(names) do rooms[i] = room_by_key(name, math.max(20, math.floor(most / #names)), now) end
  -- The score 0 means "now".
  local first = see('ZRANGE', TAG .. 'due', '(0', text(now), 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES') or {}
  local routed = backlogs('inbox:', see('ZRANGE', TAG .. 'inboxes', 0, most - 1), now)
  return {see('ZCOUNT', TAG .. 'due', '-inf', text(now)) or 0, due, rooms, now - (tonumber(first[2]) or now), routed,
    backlogs('runs:', see('SMEMBERS', TAG .. 'workflows'), now), subscription_lags(now)}
end
