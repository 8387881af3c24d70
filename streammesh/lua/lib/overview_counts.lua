-- The numbers of a mesh: what waits and runs of each capability, who is alive, what is due.
-- Uses newest_entries

-- When the longest waiting task in the line of `queue` was queued (ISO-8601), or nothing. The line is sorted by key, so
-- this reads the first tasks of each key: about `most` in all, from the keys that are next and those that are last.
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
      local r = see('HMGET', TAG .. 'task:' .. string.match(member, '%S+$'), 'queued_at', 'enqueued_at') or {}
      local at = r[1] or r[2]
      if at and (not oldest or at < oldest) then oldest = at end
    end
  end
  return oldest
end

local function only_wakes(entry) return entry[2][1] == 'bell' and #entry[2] == 2 end

-- The tasks in the stream `key`: how many wait, how many run, how many entries were ever added, and the ms at which the
-- oldest waiting one came. `bells`: the stream may have entries that only wake agents, which are not tasks.
local function count_stream(key, bells)
  local info = see('EXISTS', key) == 1 and fields(see('XINFO', 'STREAM', key) or {})
  if not info or not info.length then return 0, 0, 0 end
  local held = (see('XPENDING', key, 'agents') or {0})[1]
  -- A hand-typed XDEL of a running entry leaves it pending until the next sweep.
  local waiting, first, read = math.max(0, info.length - held), info['first-entry'], '0-0'
  if held > 0 and (waiting > 0 or bells) then
    local group = (see('XINFO', 'GROUPS', key) or {})[1]
    read = group and fields(group)['last-delivered-id'] or read
    first = (see('XRANGE', key, '(' .. read, '+', 'COUNT', 1) or {})[1]
  end
  -- A bell is only added when nothing is unread, and is deleted right after it was read.
  if bells and waiting > 0 and first and only_wakes(first) then
    waiting, first = waiting - 1, (see('XRANGE', key, '(' .. first[1], '+', 'COUNT', 1) or {})[1]
  end
  for _, entry in ipairs(bells and held > 0 and see('XREVRANGE', key, read, '-', 'COUNT', 4) or {}) do
    if only_wakes(entry) then held = math.max(0, held - 1) end
  end
  return waiting, held, info['entries-added'] or info.length,
    waiting > 0 and first and tonumber(string.match(first[1], '^%d+')) or nil
end

-- The numbers of one capability: name, who paused it, dead letters, waiting, running, tasks that came and that left
-- since its streams were made (each attempt is one), ms at which the oldest waiting task came into a stream, and when
-- the oldest one came into a line (ISO-8601; '' without one). `most` is for `oldest_in_line`.
local function count_capability(name, gated, most)
  local totals = see('HMGET', TAG .. 'totals:' .. name, 'bells', 'left_line') or {}
  -- A task in a line gets its stream entry when it starts. One that leaves the line before that never gets one.
  local came = (finite(totals[2]) or 0) - (finite(totals[1]) or 0)
  local waiting, running, oldest, oldest_lined = 0, 0, nil, nil
  for _, lane in ipairs({'', ':high', ':low'}) do
    local unread, held, added, at = count_stream(TAG .. 'tasks:' .. name .. lane, totals[1])
    local lined = gated[name] and see('ZCARD', TAG .. 'wait:' .. name .. lane) or 0
    waiting, running, came = waiting + unread + lined, running + held, came + added + lined
    if at then oldest = math.min(oldest or at, at) end
    local since = lined > 0 and oldest_in_line(name .. lane, most)
    if since and (not oldest_lined or since < oldest_lined) then oldest_lined = since end
  end
  local left = math.max(0, came - waiting - running)
  return {name, see('HGET', TAG .. 'cap:' .. name, 'paused') or '', see('XLEN', TAG .. 'dead:' .. name) or 0, waiting,
    running, left + waiting + running, left, oldest and text(oldest) or '', oldest_lined or ''}
end

-- Delayed tasks in the share number `part` (from 0) of `parts` equal shares of `due`: how many, how many of those were
-- looked up, then capability and number of each. If the share has more than `most` members, that many are spread over
-- it as a sample, and the numbers are estimates.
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

-- The ms at which the first delayed task is due, if it is among the first `most` timers; else ''.
local function first_delayed(most)
  local members = see('ZRANGE', TAG .. 'due', 0, most - 1, 'WITHSCORES') or {}
  for n = 1, #members, 2 do
    if string.sub(members[n], 1, 5) == 'task:' then return members[n + 1] end
  end
  return ''
end

-- Entries that wait in the inboxes of agents.
local function count_inboxes(most)
  local waiting = 0
  for _, agent in ipairs(see('ZRANGE', TAG .. 'inboxes', 0, most - 1) or {}) do
    for _, word in ipairs({'inbox:', 'mail:'}) do
      local length = see('XLEN', TAG .. word .. agent) or 0
      if length > 0 then waiting = waiting + length - (see('XPENDING', TAG .. word .. agent, 'agents') or {0})[1] end
    end
  end
  return math.max(0, waiting)
end

-- The cards of live agents, in the order of their last beats: id, ms of that, the fields of the card (nothing where it
-- is no hash).
local function agent_cards(most)
  local rows = {}
  local scored = see('ZRANGE', TAG .. 'agents', -most, -1, 'WITHSCORES') or {}
  for n = 1, #scored, 2 do
    local card = see('HGETALL', TAG .. 'agent:' .. scored[n])
    if not card or #card > 0 then rows[#rows + 1] = {scored[n], scored[n + 1], card or {}} end
  end
  return rows
end

-- The numbers of up to `most` capabilities, and of the rest of the shard. Where there are more than that, those that
-- live agents offer come first; `names` are the ones that the caller has chosen.
local function count_mesh(most, due, names)
  local cards = agent_cards(1000)
  local size = see('SCARD', TAG .. 'caps') or 0
  if #names == 0 and size > most then
    local had = {}
    local function add(name)
      if #names < most and not had[name] then
        had[name] = true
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
  local each = math.max(10, math.floor(1000 / math.max(4, #limited)))
  for _, name in ipairs(names) do
    if name ~= 'inbox' then rows[#rows + 1] = count_capability(name, gated, each) end
  end
  -- Keys that are read elsewhere, and those that only agents need.
  for _, one in ipairs({'XLEN members', 'XLEN control', 'XLEN broadcast', 'XLEN events', 'SCARD workflows',
    'SCARD schedules', 'ZCARD votes', 'ZCARD inboxes'}) do
    local command, word = string.match(one, '(%S+) (%S+)')
    see(command, TAG .. word)
  end
  local delayed, inboxes = count_delayed(due, 0, 1), count_inboxes(1000)
  local refused = see('HGETALL', TAG .. 'refused') or {}
  local unreadable = {}
  for key in pairs(odd) do unreadable[#unreadable + 1] = key end
  return {text(clock()), size, cards, rows, delayed, inboxes, refused, unreadable, first_delayed(due)}
end
