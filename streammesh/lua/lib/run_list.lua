-- Run listings and run counts.
-- Uses streams, newest_entries

-- Iterates over the run IDs in a wake-up stream. A run started by a plain XADD has no head yet.
local function ids_of_wakeups(key, name)
  local raw_prefix, next_entry = raw_word(key), entries_of_stream(key, '0-0')
  return function()
    local entry = next_entry()
    if not entry then return nil end
    local values = fields(entry[2])
    local at = iso(tonumber(string.match(entry[1], '^%d+')))
    return identity(values, entry[1], raw_prefix),
      values.payload and {'queued', at, string.match(name, '^[^@]+'), string.match(name, '@(.+)$') or '1'}
  end
end

-- Scans up to `query.most` runs for up to `query.limit` matches. `states` has the form ' <state> … '. `workflow` (with
-- or without a version) and `since` are ignored if ''. `headers` is a flat list of names and values. Returns {1 if the
-- scan was complete, rows}. Each row has the ID and `query.fields`.
local function list_runs(query)
  local known, size = some_members(TAG .. 'workflows', query.names)
  -- Filter on a few fields first, as list_tasks does.
  local read, prefix, seen, budget = {unpack(query.fields, 1, 4)}, TAG .. 'run:', {}, {query.most}
  for n = 1, #query.headers, 2 do read[#read + 1] = query.headers[n] end
  local function wanted(...)
    for _, state in ipairs({...}) do
      if string.find(query.states, ' ' .. state .. ' ', 1, true) then return true end
    end
    return false
  end
  local function matches_workflow(name)
    return query.workflow == '' or query.workflow == name or query.workflow == string.match(name, '^[^@]+')
  end
  local sources, complete = {}, size <= query.names
  local function add(next_id) sources[#sources + 1] = records_of(next_id, prefix, read, seen, budget) end
  for _, name in ipairs(known) do
    if matches_workflow(name) then
      if wanted('queued', 'running') then add(ids_of_wakeups(TAG .. 'runs:' .. name, name)) end
      if wanted('parked', 'succeeded', 'cancelled') then
        add(ids_of_list(TAG .. 'started:' .. name))
        complete = complete and (see('LLEN', TAG .. 'started:' .. name) or 0) < 5000
      end
    end
  end
  if wanted('paused', 'stuck') then
    local halted = see('ZRANGE', TAG .. 'halted-runs', -query.most, -1) or {}
    local at = #halted + 1
    add(function()
      at = at - 1
      return halted[at]
    end)
  end
  if wanted('failed') then add(ids_of_list(TAG .. 'failed-runs')) end
  local rows = {}
  newest_first(sources, function(item)
    local record = item[2]
    local name = (record[3] or '') .. ((record[4] or '1') ~= '1' and '@' .. record[4] or '')
    if not wanted(record[1]) or (record[2] or '') < query.since or not matches_workflow(name)
      or not has_headers(query, record) then
      return false
    end
    rows[#rows + 1] = read_row(prefix, item, query.fields)
    return #rows == query.limit
  end)
  return {complete and budget[1] > 0 and 1 or 0, rows}
end

-- Returns {1 if all workflows are included, workflows that live agents offer, up to `limit` rows}. Each row has the
-- name and the counts of queued, running, parked, paused, stuck, succeeded, failed and cancelled runs.
local function count_runs(limit)
  local names, size = some_members(TAG .. 'workflows', limit)
  local offered, rows = {}, {}
  for _, agent in ipairs(size > 0 and see('ZRANGE', TAG .. 'agents', -1000, -1) or {}) do
    local workflows = see('HGET', TAG .. 'agent:' .. agent, 'workflows') or ''
    for name in string.gmatch(workflows, '%S+') do offered[#offered + 1] = name end
  end
  for _, name in ipairs(names) do
    local held = (see('XPENDING', TAG .. 'runs:' .. name, 'agents') or {0})[1]
    local tally = see('HMGET', TAG .. 'tally:' .. name, 'parked', 'paused', 'stuck', 'succeeded', 'failed', 'cancelled')
    local waiting = math.max(0, (see('XLEN', TAG .. 'runs:' .. name) or 0) - held)
    rows[#rows + 1] = {name, waiting, held, unpack(tally or {false, false, false, false, false, false})}
  end
  return {size <= limit and 1 or 0, offered, rows}
end
