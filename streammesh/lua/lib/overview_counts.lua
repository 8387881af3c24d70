-- The numbers of a mesh: what waits and runs of each capability, who is alive, what is due.
-- Uses newest_entries

-- The numbers of one capability: name, who paused it, dead letters, waiting, running, tasks that came and that left
-- since its streams were made (each attempt is one), ms at which the oldest waiting one came ('' without one).
local function count_capability(name, gated)
  local bells = gated[name] and see('HGET', TAG .. 'totals:' .. name, 'bells')
  local waiting, running, left, oldest = 0, 0, -(tonumber(bells or 0) or 0), nil
  for _, lane in ipairs({'', ':high', ':low'}) do
    local key = TAG .. 'tasks:' .. name .. lane
    local info = see('EXISTS', key) == 1 and fields(see('XINFO', 'STREAM', key) or {})
    if info and info.length then
      local held = (see('XPENDING', key, 'agents') or {0})[1]
      local added = info['entries-added'] or info.length
      -- A hand-typed XDEL of a running entry leaves it pending until the next sweep.
      waiting, running = waiting + math.max(0, info.length - held), running + held
      left = left + added - info.length
      if info.length > held then
        local first = info['first-entry']
        if held > 0 then
          local group = (see('XINFO', 'GROUPS', key) or {})[1]
          local last = group and fields(group)['last-delivered-id'] or '0-0'
          first = (see('XRANGE', key, '(' .. last, '+', 'COUNT', 1) or {})[1]
        end
        local at = first and tonumber(string.match(first[1], '^%d+'))
        if at then oldest = math.min(oldest or at, at) end
      end
    end
    if gated[name] then
      local last = (see('XREVRANGE', key, '+', '-', 'COUNT', 1) or {})[1]
      -- An entry that only wakes agents.
      if last and last[2][1] == 'bell' then waiting, left = math.max(0, waiting - 1), left + 1 end
      waiting = waiting + (see('ZCARD', TAG .. 'wait:' .. name .. lane) or 0)
    end
  end
  left = math.max(0, left)
  return {name, see('HGET', TAG .. 'cap:' .. name, 'paused') or '', see('XLEN', TAG .. 'dead:' .. name) or 0, waiting,
    running, left + waiting + running, left, oldest and text(oldest) or ''}
end

-- Delayed tasks: about how many there are, ms at which the first one is due (''), then capability and number of those
-- among the `most` that are due first.
local function count_delayed(most)
  local size, members = see('ZCARD', TAG .. 'due') or 0, see('ZRANGE', TAG .. 'due', 0, most - 1, 'WITHSCORES') or {}
  local counts, tasks, first = {}, 0, ''
  for n = 1, #members, 2 do
    local id = string.match(members[n], '^task:(.+)$')
    if id then
      if tasks == 0 then first = members[n + 1] end
      tasks = tasks + 1
      local name = see('HGET', TAG .. 'task:' .. id, 'capability')
      if name then counts[name] = (counts[name] or 0) + 1 end
    end
  end
  -- Timers of runs are due there as well: the share of tasks among the others is taken to be the same.
  local rows = {#members > 0 and math.floor(size * tasks / (#members / 2) + 0.5) or 0, first}
  for name, count in pairs(counts) do
    rows[#rows + 1] = name
    rows[#rows + 1] = count
  end
  return rows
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
  for _, name in ipairs(see('HKEYS', TAG .. 'gated') or {}) do gated[name] = true end
  for _, name in ipairs(names) do
    if name ~= 'inbox' then rows[#rows + 1] = count_capability(name, gated) end
  end
  -- Keys that are read elsewhere, and those that only agents need.
  for _, one in ipairs({'XLEN members', 'XLEN control', 'XLEN broadcast', 'XLEN events', 'SCARD workflows',
    'SCARD schedules', 'ZCARD votes', 'ZCARD inboxes'}) do
    local command, word = string.match(one, '(%S+) (%S+)')
    see(command, TAG .. word)
  end
  local delayed, inboxes, refused = count_delayed(due), count_inboxes(1000), see('HGETALL', TAG .. 'refused') or {}
  local unreadable = {}
  for key in pairs(odd) do unreadable[#unreadable + 1] = key end
  return {text(clock()), size, cards, rows, delayed, inboxes, refused, unreadable}
end
