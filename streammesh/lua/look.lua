#!lua flags=no-writes
-- Runs read-only queries for the CLI, the console and metrics. The cost of each query is bounded, whatever the size of
-- the mesh.
-- Uses streams, newest_entries, task_list, run_list, overview_counts, runnable_counts, index_search, memory_usage
-- Uses question_index
-- KEYS 1 prefix of the shard
-- ARGV per query: its number of arguments, then one of:
--        numbers   max capabilities, max delayed tasks to scan, then the capabilities (none for all)
--        delayed   max tasks to scan, share index (from 0), number of shares: see count_delayed
--        runnable  max timers and keys to scan, then the capabilities with per-key limits: see count_runnable
--        runs      max workflows: see count_runs
--        workflow_counts  no arguments: see count_by_workflow
--        tasks     most, limit, names, capability, since, states, fields: see list_tasks
--        run_search, task_search  most, limit, before, name, prefix, since, states, ended_since, ended_until,
--          error_type, top_level, header count, headers, fields: see index_search
--        header_count  record field, value, most: see count_with_header
--        letters   max dead letters, '1' to include payloads: see newest_letters
--        bare_letters  key, first entry: see bare_letters
--        questions  after ms, most, then optionally the recipient: see page_of_questions
--        stored    kind, name: see count_stored
--        samples   kind, name, max records, bytes per hash table entry: see sample_stored
--        journals  name, max records, bytes per hash table entry: see sample_journals
--        rate      kind, name, window ms: see rate_of_stored
--        each      argument count of a command that lists members, that command, then the commands that read each
--          member, separated by ';': see read_each
--        or any read-only Redis command with its arguments
-- Returns the reply or the error of each query
-- Called by store.store.Store.read_together

-- Runs a command that lists members, then the given commands for each member. In their arguments, `*` stands for the
-- member, and `*1` and `*2` for the parts before and after its last space.
local function read_each(count, ...)
  local args = {...}
  local members = see(unpack(args, 1, count)) or {}
  local rows = {}
  for at = 1, #members, args[tonumber(count)] == 'WITHSCORES' and 2 or 1 do
    local first, last = string.match(members[at], '^(.*) (%S*)$')
    local parts = {[''] = members[at], ['1'] = first or members[at], ['2'] = last or ''}
    local command, row = {}, {}
    for n = count + 1, #args + 1 do
      if not args[n] or args[n] == ';' then
        row[#row + 1] = redis.pcall(unpack(command))
        command = {}
      else
        command[#command + 1] = string.gsub(args[n], '%*([12]?)', parts)
      end
    end
    rows[#rows + 1] = row
  end
  return {members, rows}
end

-- Empties the payload among the fields `flat` of a dead letter, and returns its size.
local function drop_payload(flat)
  local size = 0
  for n = 1, #flat, 2 do
    if flat[n] == 'payload' then size, flat[n + 1] = #flat[n + 1], '' end
  end
  return size
end

-- Returns the entries of a dead-letter stream from `start` on, without payloads. Only an empty reply means the end.
local function bare_letters(key, start)
  local rows, bytes = {}, 0
  repeat
    local page = see('XRANGE', key, start, '+', 'COUNT', 25) or {}
    for _, entry in ipairs(page) do
      rows[#rows + 1], bytes, start = entry, bytes + drop_payload(entry[2]), '(' .. entry[1]
    end
  until #page == 0 or #rows >= 500 or bytes > BUDGET
  return rows
end

-- Returns the total number of dead letters, the unreadable keys, and {capability, entry, fields} of the newest letters.
-- Without `payloads`, the payloads are '', and the list ends early once they exceed BUDGET.
local function newest_letters(most, payloads)
  local sources, total, rows, bytes = {}, 0, {}, 0
  for _, name in ipairs(see('ZRANGE', TAG .. 'letters', 0, 499, 'REV') or {}) do
    local key = TAG .. 'dead:' .. name
    local length = see('XLEN', key) or 0
    total = total + length
    if length > 0 then
      local next_entry = entries_of_stream(key, '0-0')
      sources[#sources + 1] = function()
        local entry = next_entry()
        if entry then return {name, entry[1], entry[2]}, tonumber(string.match(entry[1], '^%d+')) end
      end
    end
  end
  newest_first(sources, function(item)
    bytes = bytes + (payloads and 0 or drop_payload(item[3]))
    rows[#rows + 1] = item
    return #rows >= most or bytes > BUDGET
  end)
  local unreadable = {}
  for key in pairs(wrong_type_keys) do unreadable[#unreadable + 1] = key end
  return {total, unreadable, rows}
end

local function parse_search(most, limit, before, name, prefix, since, states, ended_since, ended_until, error_type,
  top_level, headers, ...)
  return {most = tonumber(most), limit = tonumber(limit), before = before, name = name, prefix = prefix, since = since,
    ended_since = ended_since, ended_until = ended_until, error_type = error_type, top_level = top_level,
    states = states, headers = {unpack({...}, 1, tonumber(headers))}, fields = {unpack({...}, tonumber(headers) + 1)}}
end

local VIEWS = {
  letters = function(most, payloads) return newest_letters(tonumber(most), payloads == '1') end,
  bare_letters = bare_letters,
  each = read_each,
  questions = function(...) return page_of_questions(...) end,
  stored = function(kind, name) return count_stored(kind, name) end,
  samples = function(kind, name, most, entry) return sample_stored(kind, name, tonumber(most), tonumber(entry)) end,
  journals = function(name, most, entry) return sample_journals(name, tonumber(most), tonumber(entry)) end,
  rate = function(kind, name, window) return rate_of_stored(kind, name, tonumber(window)) end,
  numbers = function(most, due, ...) return count_mesh(tonumber(most), tonumber(due), {...}) end,
  delayed = function(most, part, parts) return count_delayed(tonumber(most), tonumber(part), tonumber(parts)) end,
  runnable = function(most, ...) return count_runnable(tonumber(most), {...}) end,
  runs = function(most) return count_runs(tonumber(most)) end,
  tasks = function(most, limit, names, capability, since, states, ...)
    return list_tasks({most = tonumber(most), limit = tonumber(limit), names = tonumber(names), capability = capability,
      since = since, states = states, fields = {...}})
  end,
  header_count = function(...) return count_with_header(...) end,
  workflow_counts = function() return count_by_workflow() end,
  run_search = function(...) return search_runs(parse_search(...)) end,
  task_search = function(...) return search_tasks(parse_search(...)) end,
}
local replies, i = {}, 1
while i <= #ARGV do
  local count = tonumber(ARGV[i])
  local view = VIEWS[ARGV[i + 1]]
  if view then
    wrong_type_keys = {}
    replies[#replies + 1] = view(unpack(ARGV, i + 2, i + count))
  else
    replies[#replies + 1] = redis.pcall(unpack(ARGV, i + 1, i + count))
  end
  i = i + count + 1
end
return replies
