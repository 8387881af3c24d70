-- Searches the indexes of record_index, newest first.
-- Uses record_index, newest_entries
--
-- A source is a function that returns its greatest position below a bound, or nil. Successive bounds never increase.
-- A query has these fields:
--   before, since  positions must be below `before` and not below `since`
--   states         ' <state> … '
--   name, prefix   the capability or workflow, and the start of the ID. Both are ignored if ''.
--   ended_since, ended_until, error_type, top_level  see inspection/runs/run_conditions.py. Each is ignored if ''.
--   headers        a flat list of record fields and values
--   fields         the fields to return. The first four are the state, the time, the name and a run's version.
--   limit, most    the maximum number of rows, and of positions to examine

-- Compares like a sorted set. Lua's `<` follows the locale of the Redis process.
local function sorts_before(a, b)
  if 'Z' < 'a' then return a < b end
  for n = 1, math.min(#a, #b) do
    local x, y = string.byte(a, n), string.byte(b, n)
    if x ~= y then return x < y end
  end
  return #a < #b
end

-- A source for the members of `key` that consist of `lead` and a position.
local function index_source(key, lead)
  -- Start with a small page, because most sources contribute few positions.
  local page, at, count, exhausted = {}, 1, 1, false
  return function(bound)
    local member = lead .. bound
    if not page[at] or not sorts_before(page[#page], member) then
      if exhausted then return nil end
      -- Read more only if the last page was used up, not skipped.
      count = at >= #page and math.min(4 * count, 256) or 4
      page, at = see('ZRANGE', key, '(' .. member, '[' .. lead .. '0', 'BYLEX', 'REV', 'LIMIT', 0, count) or {}, 1
      exhausted = #page < count
    end
    while page[at] and not sorts_before(page[at], member) do at = at + 1 end
    return page[at] and string.sub(page[at], #lead + 1)
  end
end

local function array_source(positions)
  table.sort(positions, sorts_before)
  local at = #positions
  return function(bound)
    while at > 0 and not sorts_before(positions[at], bound) do at = at - 1 end
    return positions[at]
  end
end

local function union_source(sources)
  -- {position, source} pairs, in ascending order.
  local heads = {}
  local function advance(source, bound)
    local position, low, high = source(bound), 1, #heads + 1
    if not position then return end
    while low < high do
      local middle = math.floor((low + high) / 2)
      if sorts_before(heads[middle][1], position) then low = middle + 1 else high = middle end
    end
    table.insert(heads, low, {position, source})
  end
  return function(bound)
    for _, source in ipairs(sources) do advance(source, bound) end
    sources = {}
    while heads[1] and not sorts_before(heads[#heads][1], bound) do advance(table.remove(heads)[2], bound) end
    return heads[1] and heads[#heads][1]
  end
end

local function wants_state(query, ...)
  for _, state in ipairs({...}) do
    if string.find(query.states, ' ' .. state .. ' ', 1, true) then return true end
  end
  return false
end

-- A run matches its workflow's name, and `<name>@<version>`.
local function wants_name(query, name, version)
  return query.name == '' or query.name == name or query.name == (name or '') .. '@' .. (version or '1')
end

-- Returns whether the error `message` has the class `name`, or is a StepFailed that an error of that class caused.
local function is_error_type(message, name)
  while true do
    local rest = string.sub(message, 1, #name) == name and string.sub(message, #name + 1, #name + 8)
    if rest and (rest == '' or rest == ' (note: ' or string.sub(rest, 1, 1) == ':') then return true end
    if string.sub(message, 1, 12) ~= 'StepFailed: ' then return false end
    message = string.sub(message, 13)
  end
end

-- As `is_error_type`, for the error or any member that its message lists. See wire/error_text.py.
local function has_error_type(message, name)
  if is_error_type(message, name) then return true end
  local members = string.match(message, ' sub%-exceptions?%): (.*)$')
  for member in string.gmatch(members and '; ' .. members or '', '; ([^;]*)') do
    if is_error_type(member, name) then return true end
  end
  return false
end

local function meets_conditions(query, key)
  local from, to = query.ended_since, query.ended_until
  if from == '' and to == '' and query.error_type == '' and query.top_level == '' then return true end
  local record = see('HMGET', key, 'finished_at', 'error', 'parent', 'cause_type') or {}
  return (from == '' or record[1] and not sorts_before(record[1], from))
    and (to == '' or record[1] and sorts_before(record[1], to))
    and (query.error_type == '' or record[4] == query.error_type or has_error_type(record[2] or '', query.error_type))
    and (query.top_level == '' or not record[3])
end

-- Returns the position of the record `id` if it matches `query`. `stand_in` has the first four fields of a run that has
-- no record yet.
local function matching_position(kind, query, id, stand_in)
  if string.sub(id, 1, #query.prefix) ~= query.prefix then return nil end
  if not query.filtered then
    query.filtered = {unpack(query.fields, 1, 4)}
    for n = 1, #query.headers, 2 do table.insert(query.filtered, query.headers[n]) end
  end
  local record = see('HMGET', TAG .. kind .. ':' .. id, unpack(query.filtered)) or {}
  if not record[1] then record = stand_in or {} end
  local matched = record[1] and wants_state(query, record[1]) and has_headers(query, record)
    and wants_name(query, record[3], kind == 'run' and record[4]) and meets_conditions(query, TAG .. kind .. ':' .. id)
  return matched and index_time(record[2]) .. ' ' .. id or nil
end

-- Intersects `sources` with the header indexes. Each source skips ahead to the position of the others, so the cost
-- follows the most selective filter. Returns the rows, and the bound from which to continue, or '' at the end.
local function search_index(kind, query, sources)
  for n = 1, #query.headers, 2 do
    local digest = header_digest(query.headers[n], query.headers[n + 1])
    sources[#sources + 1] = index_source(index_key(kind, 'headers'), digest .. ' ')
  end
  local rows, bound = {}, query.before
  for _ = 1, query.most do
    local position = sources[1](bound)
    if not position or sorts_before(position, query.since) then return rows, '' end
    bound = position
    for n = 2, #sources do
      -- No ID contains a space, so this bound admits `position` and nothing above it.
      local other = sources[n](position .. ' ')
      if not other then return rows, '' end
      if other ~= position then
        bound = other .. ' '
        break
      end
    end
    local id = string.sub(position, 26)
    if bound == position and matching_position(kind, query, id) == position then
      rows[#rows + 1] = read_row(TAG .. kind .. ':', {id, {}}, query.fields)
      if #rows == query.limit then break end
    end
  end
  return rows, bound
end

-- Counts the index entries of tasks and runs with a header, up to `most` of each kind. Entries of expired records count
-- until they are swept.
local function count_with_header(field, value, most)
  local digest, count = header_digest(field, value), 0
  for _, kind in ipairs({'task', 'run'}) do
    -- Client roles may not call ZLEXCOUNT.
    count = count + #(see('ZRANGE', index_key(kind, 'headers'), '[' .. digest .. ' ', '(' .. digest .. '!', 'BYLEX',
      'LIMIT', 0, most) or {})
  end
  return count
end

-- Searches the tasks by header. Returns {1 if tasks of earlier releases are indexed, rows, next bound, {}}.
local function search_tasks(query)
  local rows, bound = search_index('task', query, {})
  return {see('HGET', TAG .. 'tally:~index', 'scanned') and 1 or 0, rows, bound, {}}
end
