-- The mesh overview: queued and running tasks per capability, live agents and delayed tasks.
-- Uses newest_entries

-- Returns when the longest-waiting task in a wait queue was queued (ISO 8601), or nil. The queue is sorted by key, so
-- this samples about `most` tasks from the heads of the keys with the earliest and the latest turns.
local function oldest_in_line(queue, most)
  local turns, half, oldest = TAG .. 'turns:' .. queue, math.floor(most / 2), nil
  local keys = see('ZRANGE', turns, 0, most - 1) or {}
  if #keys == most then
    for n, key in ipairs(see('ZRANGE', turns, -half, -1)) do keys[most - half + n] = key end
  end
  -- A retried task keeps its place, so the first of a key need not have waited longest.
  local depth = math.min(10, math.floor(most / math.max(1, #keys)))
  for _, key in ipairs(keys) do
    local first = see('ZRANGE', TAG .. 'wait:' .. queue, '[' .. key .. ' ', '(' .. key .. '!', 'BYLEX', 'LIMIT', 0,
      depth)
    for _, member in ipairs(first or {}) do
      local times = see('HMGET', TAG .. 'task:' .. string.match(member, '%S+$'), 'queued_at', 'enqueued_at') or {}
      local at = times[1] or times[2]
      if at and (not oldest or at < oldest) then oldest = at end
    end
  end
  return oldest
end

local function is_bell_entry(entry) return entry[2][1] == 'bell' and #entry[2] == 2 end

-- Returns a stream's number of waiting tasks, running tasks and entries ever added, and the arrival time in ms of the
-- oldest waiting task. If `bells` is set, the stream may have bell entries, which are not tasks.
local function count_stream(key, bells)
  local info = see('EXISTS', key) == 1 and fields(see('XINFO', 'STREAM', key) or {})
  if not info or not info.length then return 0, 0, 0 end
  local held = (see('XPENDING', key, 'agents') or {0})[1]
  -- A running entry that was deleted manually stays pending until the next sweep.
  local waiting, first, read = math.max(0, info.length - held), info['first-entry'], '0-0'
  if held > 0 and (waiting > 0 or bells) then
    local group = (see('XINFO', 'GROUPS', key) or {})[1]
    read = group and fields(group)['last-delivered-id'] or read
    first = (see('XRANGE', key, '(' .. read, '+', 'COUNT', 1) or {})[1]
  end
  -- A bell is only added when nothing is unread, and is deleted right after it was read.
  if bells and waiting > 0 and first and is_bell_entry(first) then
    waiting, first = waiting - 1, (see('XRANGE', key, '(' .. first[1], '+', 'COUNT', 1) or {})[1]
  end
  for _, entry in ipairs(bells and held > 0 and see('XREVRANGE', key, read, '-', 'COUNT', 4) or {}) do
    if is_bell_entry(entry) then held = math.max(0, held - 1) end
  end
  return waiting, held, info['entries-added'] or info.length,
    waiting > 0 and first and tonumber(string.match(first[1], '^%d+')) or nil
end

-- Returns a capability's row: name, who paused it, dead letters, waiting, running, total arrivals, total departures
-- (both count attempts), arrival in ms of the oldest task in a stream, and arrival in ISO 8601 of the oldest task in a
-- wait queue. Missing times are ''. `most` is passed to `oldest_in_line`.
local function count_capability(name, gated, most)
  local totals = see('HMGET', TAG .. 'totals:' .. name, 'bells', 'left_line') or {}
  -- A task in a wait queue gets its stream entry when it starts, and never gets one if it leaves earlier.
  local arrived = (finite(totals[2]) or 0) - (finite(totals[1]) or 0)
  local waiting, running, oldest, oldest_queued_at = 0, 0, nil, nil
  for _, lane in ipairs({'', ':high', ':low'}) do
    local unread, held, added, at = count_stream(TAG .. 'tasks:' .. name .. lane, totals[1])
    local in_line = gated[name] and see('ZCARD', TAG .. 'wait:' .. name .. lane) or 0
    waiting, running, arrived = waiting + unread + in_line, running + held, arrived + added + in_line
    if at then oldest = math.min(oldest or at, at) end
    local since = in_line > 0 and oldest_in_line(name .. lane, most)
    if since and (not oldest_queued_at or since < oldest_queued_at) then oldest_queued_at = since end
  end
  local left = math.max(0, arrived - waiting - running)
  return {name, see('HGET', TAG .. 'cap:' .. name, 'paused') or '', see('XLEN', TAG .. 'dead:' .. name) or 0, waiting,
    running, left + waiting + running, left, oldest and text(oldest) or '', oldest_queued_at or ''}
end

-- Counts the delayed tasks in share `part` (from 0) of `parts` equal shares of `due`. Returns the total, the number of
-- tasks read, then (capability, count) pairs. A share with over `most` members is sampled, so its counts are estimates.
local function count_delayed(most, part, parts)
  local size = see('ZCARD', TAG .. 'due') or 0
  local from, to = math.floor(size * part / parts), math.floor(size * (part + 1) / parts)
  local step, members = math.max(1, (to - from) / most), {}
  if step == 1 and to > from then members = see('ZRANGE', TAG .. 'due', from, to - 1) end
  for n = 0, step > 1 and most - 1 or -1 do
    -- Irregular gaps, because capabilities may alternate.
    local rank = text(from + math.floor((n + n * 0.6180339887 % 1) * step))
    members[#members + 1] = see('ZRANGE', TAG .. 'due', rank, rank)[1]
  end
  local counts, rows = {}, {0, 0}
  for _, member in ipairs(members) do
    local name = string.sub(member, 1, 5) == 'task:' and see('HGET', TAG .. member, 'capability')
    if name then counts[name] = (counts[name] or 0) + 1 end
  end
  for name, count in pairs(counts) do
    local estimate = math.floor(count * step + 0.5)
    rows[1], rows[2] = rows[1] + estimate, rows[2] + count
    rows[#rows + 1] = name
    rows[#rows + 1] = estimate
  end
  return rows
end

-- Returns the due time in ms of the first delayed task among the first `most` timers, or ''.
local function first_delayed(most)
  local members = see('ZRANGE', TAG .. 'due', 0, most - 1, 'WITHSCORES') or {}
  for n = 1, #members, 2 do
    if string.sub(members[n], 1, 5) == 'task:' then return members[n + 1] end
  end
  return ''
end

-- Counts the waiting entries in agents' inboxes and mailboxes.
local function count_inboxes(most)
  local waiting = 0
  for _, agent in ipairs(see('ZRANGE', TAG .. 'inboxes', 0, most - 1) or {}) do
    for _, prefix in ipairs({'inbox:', 'mail:'}) do
      local length = see('XLEN', TAG .. prefix .. agent) or 0
      if length > 0 then waiting = waiting + length - (see('XPENDING', TAG .. prefix .. agent, 'agents') or {0})[1] end
    end
  end
  return math.max(0, waiting)
end

-- Returns {ID, last heartbeat in ms, card fields} per live agent, in heartbeat order. A card of the wrong type is
-- empty.
local function agent_cards(most)
  local rows = {}
  local scored = see('ZRANGE', TAG .. 'agents', -most, -1, 'WITHSCORES') or {}
  for n = 1, #scored, 2 do
    local card = see('HGETALL', TAG .. 'agent:' .. scored[n])
    if not card or #card > 0 then rows[#rows + 1] = {scored[n], scored[n + 1], card or {}} end
  end
  return rows
end

-- Returns the shard's overview, for the capabilities `names`. If `names` is empty, takes up to `most` capabilities,
-- preferring those that live agents offer.
local function count_mesh(most, due, names)
  local cards = agent_cards(1000)
  local size = see('SCARD', TAG .. 'caps') or 0
  if #names == 0 and size > most then
    local seen = {}
    local function add(name)
      if #names < most and not seen[name] then
        seen[name] = true
        names[#names + 1] = name
      end
    end
    for _, card in ipairs(cards) do
      for name in string.gmatch(fields(card[3]).capabilities or '', '%S+') do
        if see('SISMEMBER', TAG .. 'caps', name) == 1 then add(name) end
      end
    end
    for _, name in ipairs(see('SSCAN', TAG .. 'caps', '0', 'COUNT', most)[2]) do add(name) end
  elseif #names == 0 then
    names = see('SMEMBERS', TAG .. 'caps') or {}
  end
  local gated, rows = {}, {}
  local limited = see('HKEYS', TAG .. 'gated') or {}
  for _, name in ipairs(limited) do gated[name] = true end
  local sample_size = math.max(10, math.floor(1000 / math.max(4, #limited)))
  for _, name in ipairs(names) do
    if name ~= 'inbox' then rows[#rows + 1] = count_capability(name, gated, sample_size) end
  end
  -- Probe the remaining keys, so that wrong types are reported.
  for _, probe in ipairs({'XLEN members', 'XLEN control', 'XLEN broadcast', 'XLEN events', 'SCARD workflows',
    'SCARD schedules', 'ZCARD votes', 'ZCARD inboxes'}) do
    local command, suffix = string.match(probe, '(%S+) (%S+)')
    see(command, TAG .. suffix)
  end
  local delayed, inboxes = count_delayed(due, 0, 1), count_inboxes(1000)
  local refused = see('HGETALL', TAG .. 'refused') or {}
  local unreadable = {}
  for key in pairs(wrong_type_keys) do unreadable[#unreadable + 1] = key end
  return {text(clock()), size, cards, rows, delayed, inboxes, refused, unreadable, first_delayed(due)}
end
