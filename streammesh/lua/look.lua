#!lua flags=no-writes
-- Reads for people who look: lists and numbers, each bounded whatever the size of the mesh. Changes nothing.
-- Uses streams, newest_entries, task_list, run_list, overview_counts, runnable_counts
-- KEYS 1 prefix of the shard
-- ARGV for each look: number of its words, then these:
--      numbers  the most capabilities, delayed tasks to look at, then the capabilities ('' for those of the mesh)
--      delayed  the most tasks to look at, a share of the timers (from 0), the number of shares: see count_delayed
--      runnable the most timers and keys to look at, then the capabilities with per-key limits: see count_runnable
--      runs     the most workflows: how many runs of each are in which state
--      tasks    most, limit, names, capability, since, states, number of words for headers, these, fields: see
--               list_tasks
--      run_list most, limit, names, workflow, since, states, number of words for headers, these, fields: see list_runs
--      letters  the most, '1' with payloads: the newest dead letters of all capabilities
--      each     number of words of a command that finds members, this, then commands that read each of them, with a ';'
--               between two: see read_each
--      or a command of the server that reads, and its arguments
-- Returns the reply of each, or its error
-- Called by store.store.Store.read_together

-- The reply of a command that finds members, and for each of them the replies to commands that read it. In their words
-- `*` stands for the member, `*1` and `*2` for what is before and after its last space.
local function read_each(count, ...)
  local words = {...}
  local members = see(unpack(words, 1, count)) or {}
  local rows = {}
  for at = 1, #members, words[tonumber(count)] == 'WITHSCORES' and 2 or 1 do
    local first, last = string.match(members[at], '^(.*) (%S*)$')
    local parts = {[''] = members[at], ['1'] = first or members[at], ['2'] = last or ''}
    local asked, row = {}, {}
    for n = count + 1, #words + 1 do
      if not words[n] or words[n] == ';' then
        row[#row + 1] = redis.pcall(unpack(asked))
        asked = {}
      else
        asked[#asked + 1] = string.gsub(words[n], '%*([12]?)', parts)
      end
    end
    rows[#rows + 1] = row
  end
  return {members, rows}
end

-- The newest dead letters: how many there are in all, keys that cannot be read, and capability, entry and fields of
-- each. Without `payloads` these are '', and there are fewer letters where they would be too much to read.
local function newest_letters(most, payloads)
  local sources, total, rows, spent = {}, 0, {}, 0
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
    local flat = item[3]
    for n = 1, payloads and 0 or #flat, 2 do
      if flat[n] == 'payload' then
        spent = spent + #flat[n + 1]
        flat[n + 1] = ''
      end
    end
    rows[#rows + 1] = item
    return #rows >= most or spent > BUDGET
  end)
  local unreadable = {}
  for key in pairs(odd) do unreadable[#unreadable + 1] = key end
  return {total, unreadable, rows}
end

local VIEWS = {
  letters = function(most, payloads) return newest_letters(tonumber(most), payloads == '1') end,
  each = read_each,
  numbers = function(most, due, ...) return count_mesh(tonumber(most), tonumber(due), {...}) end,
  delayed = function(most, part, parts) return count_delayed(tonumber(most), tonumber(part), tonumber(parts)) end,
  runnable = function(most, ...) return count_runnable(tonumber(most), {...}) end,
  runs = function(most) return count_runs(tonumber(most)) end,
  tasks = function(most, limit, names, capability, since, states, headers, ...)
    return list_tasks({most = tonumber(most), limit = tonumber(limit), names = tonumber(names), capability = capability,
      since = since, states = states, headers = {unpack({...}, 1, headers)}, fields = {unpack({...}, headers + 1)}})
  end,
  run_list = function(most, limit, names, workflow, since, states, headers, ...)
    return list_runs({most = tonumber(most), limit = tonumber(limit), names = tonumber(names), workflow = workflow,
      since = since, states = states, headers = {unpack({...}, 1, headers)}, fields = {unpack({...}, headers + 1)}})
  end,
}
local replies, i = {}, 1
while i <= #ARGV do
  local count = tonumber(ARGV[i])
  local view = VIEWS[ARGV[i + 1]]
  if view then
    odd = {}
    replies[#replies + 1] = view(unpack(ARGV, i + 2, i + count))
  else
    replies[#replies + 1] = redis.pcall(unpack(ARGV, i + 1, i + count))
  end
  i = i + count + 1
end
return replies
