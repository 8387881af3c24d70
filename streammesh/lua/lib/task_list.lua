-- Task listings. Unfinished tasks come from streams, wait queues and `due`. Finished tasks come from capped lists.
-- Uses streams, newest_entries

-- Iterates over the IDs of the queued tasks in a stream or, if `held` is set, of the tasks that agents have claimed.
local function ids_of_entries(key, capability, held)
  local raw_prefix, next_entry = raw_word(key), nil
  if held then
    local pending = see('XPENDING', key, 'agents', '-', '+', 500) or {}
    next_entry = function()
      local delivery = table.remove(pending)
      -- The entry may have been deleted.
      return delivery and ((see('XRANGE', key, delivery[1], delivery[1]) or {})[1] or {delivery[1], {}})
    end
  else
    local group = (see('XINFO', 'GROUPS', key) or {})[1]
    next_entry = entries_of_stream(key, group and fields(group)['last-delivered-id'] or '0-0')
  end
  return function()
    while true do
      local entry = next_entry()
      if not entry then return nil end
      local values = fields(entry[2])
      if values.payload and not values.type then
        local at = values.at or iso(tonumber(string.match(entry[1], '^%d+')))
        -- A task added by a plain XADD has no record until an agent claims it.
        return identity(values, entry[1], raw_prefix), {'queued', at, capability or values.capability or '', entry[1]}
      end
    end
  end
end

-- Reads every record from `next_id` and iterates over them, newest first.
local function sorted(next_id, prefix, names, seen, budget)
  local all, at = {}, 0
  local read = records_of(next_id, prefix, names, seen, budget)
  for item, time in read do all[#all + 1] = {item, time} end
  table.sort(all, function(a, b) return a[2] > b[2] end)
  return function()
    at = at + 1
    if all[at] then return all[at][1], all[at][2] end
  end
end

-- Iterates over the IDs that `pattern` captures from `members`.
local function matches(members, pattern)
  local at = 0
  return function()
    while at < #members do
      at = at + 1
      local id = string.match(members[at], pattern)
      if id then return id end
    end
  end
end

-- Scans up to `query.most` tasks for up to `query.limit` matches. `states` has the form ' <state> … '. `capability` and
-- `since` are ignored if ''. Returns {1 if no task was out of reach, rows, a time after all of them}. Each row has the
-- ID and `query.fields`.
local function list_tasks(query)
  local names, complete = {query.capability}, true
  if query.capability == '' then
    local size
    names, size = some_members(TAG .. 'caps', query.names)
    complete = size <= query.names
  end
  -- Filter on the first four fields. Read the other fields only for matches.
  local read, prefix, seen, budget = {unpack(query.fields, 1, 4)}, TAG .. 'task:', {}, {query.most}
  local function wanted(state) return string.find(query.states, ' ' .. state .. ' ', 1, true) end
  local sources = {}
  local function add(next_id, all)
    sources[#sources + 1] = (all and sorted or records_of)(next_id, prefix, read, seen, budget)
  end
  local function add_stream(key, capability)
    if (see('XLEN', key) or 0) == 0 then return end
    if wanted('queued') then add(ids_of_entries(key, capability, false)) end
    if wanted('running') then
      add(ids_of_entries(key, capability, true))
      complete = complete and (see('XPENDING', key, 'agents') or {0})[1] <= 500
    end
  end
  local gated = see('HLEN', TAG .. 'gated') ~= 0
  for _, name in ipairs(names) do
    for _, lane in ipairs({'', ':high', ':low'}) do
      add_stream(TAG .. 'tasks:' .. name .. lane, name)
      if gated and wanted('queued') then
        local waiting = see('ZRANGE', TAG .. 'wait:' .. name .. lane, 0, query.limit - 1) or {}
        add(matches(waiting, '(%S+)$'), true)
        complete = complete and #waiting < query.limit
      end
    end
    for _, state in ipairs({'succeeded', 'failed', 'cancelled', 'expired', 'dead'}) do
      local ended = TAG .. 'ended:' .. state .. ':' .. name
      local length = wanted(state) and see('LLEN', ended) or 0
      if length > 0 then add(ids_of_list(ended)) end
      -- A longer list may have been trimmed, or `records_of` may give up on a series of expired records.
      complete = complete and length < 50
    end
  end
  if wanted('queued') or wanted('running') then
    for _, agent in ipairs(see('ZRANGE', TAG .. 'inboxes', 0, query.names) or {}) do
      add_stream(TAG .. 'inbox:' .. agent)
    end
  end
  if wanted('delayed') then
    add(matches(see('ZRANGE', TAG .. 'due', 0, 499) or {}, '^task:(.+)$'), true)
    complete = complete and (see('ZCARD', TAG .. 'due') or 0) < 500
  end
  local rows = {}
  newest_first(sources, function(item)
    local record = item[2]
    if not wanted(record[1]) or (record[2] or '') < query.since
      or query.capability ~= '' and record[3] ~= query.capability then
      return false
    end
    rows[#rows + 1] = read_row(prefix, item, query.fields)
    return #rows == query.limit
  end)
  return {complete and budget[1] > 0 and 1 or 0, rows, iso(clock() + 1)}
end
