-- Run listings and run counts.
-- Uses streams, newest_entries, index_gaps, index_search, record_index

-- Returns a source for the runs whose ID starts with `prefix`, or nil if there are too many to sort.
local function prefix_source(prefix)
  local ids, first, last = index_key('run', 'ids'), '[' .. prefix, '(' .. prefix .. '\127'
  if (see('ZRANGE', ids, first, last, 'BYLEX', 'LIMIT', 5000, 1) or {})[1] then return nil end
  local positions = {}
  for n, entry in ipairs(see('ZRANGE', ids, first, last, 'BYLEX') or {}) do
    local id, time = string.match(entry, '^(%S*) ?(%S*)')
    positions[n] = time .. ' ' .. id
  end
  return array_source(positions)
end

-- Passes the runs in a workflow's wake-up stream to `consider`. Unless `all` is set, passes only the newest runs that a
-- plain XADD started. Such a run has no record until an agent claims it.
local function consider_wakeups(workflow, all, consider)
  local key = TAG .. 'runs:' .. workflow
  for _, entry in ipairs(see('XREVRANGE', key, '+', '-', 'COUNT', all and 2000 or 100) or {}) do
    local values = fields(entry[2])
    if values.payload then
      consider(identity(values, entry[1], raw_word(key)), {'queued', iso(tonumber(string.match(entry[1], '^%d+'))),
        string.match(workflow, '^[^@]*'), string.match(workflow, '@(.+)$') or '1'})
    elseif all and values.id then
      consider(values.id)
    end
  end
end

-- Returns a run's `open <path>` fields as a JSON object, with at most 20 of them. Its member `unlisted` counts the
-- others, and is '?' if the record is too large to search.
local function open_steps(id)
  local key, names, count = TAG .. 'run:' .. id, {}, 0
  if (see('HLEN', key) or 0) > 300 then return '{"unlisted":"?"}' end
  for _, name in ipairs(see('HKEYS', key) or {}) do
    if string.sub(name, 1, 5) == 'open ' then
      count = count + 1
      if count <= 20 then names[count] = name end
    end
  end
  local found = {unlisted = text(count - #names)}
  for n, target in ipairs(names[1] and see('HMGET', key, unpack(names)) or {}) do found[names[n]] = target end
  return cjson.encode(found)
end

-- Searches the runs. index_search describes `query`. Returns {1 unless unindexed runs may be missing, rows, next bound,
-- the newest matches from outside the indexes}. Each row has the ID and `query.fields`. If the last field is
-- `open_steps`, parked runs get the result of that function there.
local function search_runs(query)
  local positions, stand_ins, seen = {}, {}, {}
  local function consider(id, stand_in)
    local position = not seen[id] and matching_position('run', query, id, stand_in)
    if position and not sorts_before(position, query.since) then
      positions[#positions + 1], stand_ins[id] = position, stand_in
    end
    seen[id] = true
  end
  -- The open index mixes five states. While the halted and the active runs are few, reading them all is cheaper.
  local parked, active = wants_state(query, 'parked'), wants_state(query, 'queued', 'running')
  local walk_open, wakeups_left, starts_left = parked, 2000, 5000
  if not parked and wants_state(query, 'paused', 'stuck') then
    local halted = see('ZRANGE', TAG .. 'halted-runs', 0, 2000) or {}
    walk_open = #halted > 2000
    for _, id in ipairs(walk_open and {} or halted) do consider(id) end
  end
  local groups, complete = {}, not see('HGET', TAG .. 'tally:~index', 'rescan')
  for _, workflow in ipairs(see('SMEMBERS', TAG .. 'workflows') or {}) do
    if wants_name(query, string.match(workflow, '^[^@]*'), string.match(workflow, '@(.+)$')) then
      local gap, open = index_gap(workflow), walk_open
      local unindexed = math.min(gap.length - gap.from, starts_left)
      complete = complete and not gap.trimmed and unindexed == gap.length - gap.from
      starts_left = starts_left - unindexed
      for _, id in ipairs(unindexed > 0 and see('LRANGE', TAG .. 'started:' .. workflow, -unindexed, -1) or {}) do
        consider(id)
      end
      local wakeups = active and see('XLEN', TAG .. 'runs:' .. workflow) or 0
      if wakeups > 0 then
        open = open or wakeups > wakeups_left
        if not open then wakeups_left = wakeups_left - wakeups end
        consider_wakeups(workflow, not open, consider)
      end
      for _, state in ipairs({'succeeded', 'failed', 'cancelled'}) do
        if wants_state(query, state) then
          groups[#groups + 1] = index_source(index_key(state, workflow), '')
          -- An agent of an earlier release leaves a finished run in the open index.
          open = open or gap.ends ~= 0
        end
      end
      if open then groups[#groups + 1] = index_source(index_key('open', workflow), '') end
    end
  end
  local rows, bound = search_index('run', query, {union_source(groups), query.prefix ~= '' and
    prefix_source(query.prefix) or nil})
  local others, below = {}, array_source(positions)
  local position = below(query.before)
  while position and #others < query.limit do
    local id = string.sub(position, 26)
    others[#others + 1] = read_row(TAG .. 'run:', {id, stand_ins[id] or {}}, query.fields)
    position = below(position)
  end
  for _, list in ipairs(query.fields[#query.fields] == 'open_steps' and {rows, others} or {}) do
    for _, row in ipairs(list) do
      if row[2] == 'parked' then row[#query.fields + 1] = open_steps(row[1]) end
    end
  end
  return {complete and 1 or 0, rows, bound, others}
end

-- Returns {1 if all workflows are included, workflows that live agents offer, up to `limit` rows}. Each row has the
-- name and the counts of queued, running, parked, paused, stuck, succeeded, failed and cancelled runs. Then come
-- the number of runs in the failed index, and 1 if an earlier release may have ended runs that belong there.
local function count_runs(limit)
  local names, size = some_members(TAG .. 'workflows', limit)
  local offered, rows = {}, {}
  for _, agent in ipairs(size > 0 and see('ZRANGE', TAG .. 'agents', -1000, -1) or {}) do
    local workflows = see('HGET', TAG .. 'agent:' .. agent, 'workflows') or ''
    for name in string.gmatch(workflows, '%S+') do offered[#offered + 1] = name end
  end
  for _, name in ipairs(names) do
    local held = (see('XPENDING', TAG .. 'runs:' .. name, 'agents') or {0})[1]
    local tally = see('HMGET', TAG .. 'tally:' .. name, 'parked', 'paused', 'stuck', 'succeeded', 'failed', 'cancelled',
      'indexed_ends') or {false, false, false, false, false, false}
    local waiting = math.max(0, (see('XLEN', TAG .. 'runs:' .. name) or 0) - held)
    local failed, row = finite(tally[5]) or 0, {name, waiting, held, unpack(tally, 1, 6)}
    local ends = (finite(tally[4]) or 0) + failed + (finite(tally[6]) or 0)
    row[10] = failed > 0 and see('ZCARD', index_key('failed', name)) or 0
    row[11] = failed > 0 and ends > (finite(tally[7]) or 0) and 1 or 0
    rows[#rows + 1] = row
  end
  return {size <= limit and 1 or 0, offered, rows}
end

-- Returns a row for each workflow version, with its name and its retained runs in each state, as in `count_runs`.
local function count_by_workflow()
  local rows = {}
  for n, name in ipairs(see('SMEMBERS', TAG .. 'workflows') or {}) do
    local active = see('XLEN', TAG .. 'runs:' .. name) or 0
    local running = active > 0 and math.min(active, (see('XPENDING', TAG .. 'runs:' .. name, 'agents') or {0})[1]) or 0
    local waiting = see('HMGET', TAG .. 'tally:' .. name, 'parked', 'paused', 'stuck') or {}
    rows[n] = {name, active - running, running}
    for k, state in ipairs({'succeeded', 'failed', 'cancelled'}) do
      rows[n][3 + k] = math.max(0, finite(waiting[k]) or 0)
      rows[n][6 + k] = see('ZCARD', index_key(state, name)) or 0
    end
  end
  return rows
end
