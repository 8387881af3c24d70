-- A run may ask for a named child again after the child's record has expired. The run's journal then answers for it.
-- Uses journal

-- Returns path -> the journal index of the child's outcome, or true if the run has sent the command but has no outcome.
local function child_outcomes(id)
  local found = {}
  for n, record in ipairs(redis.call('LRANGE', TAG .. 'journal:' .. id, 0, -1)) do
    local what, path = string.match(record, '^{"what": ?"(%a+)", ?"%a+": ?"([^"]+)"')
    if what == 'child' and not string.find(record, '"unsent": ?true') then
      found[path] = true
    elseif (what == 'done' or what == 'failed') and found[path] then
      found[path] = n - 1
    end
  end
  return found
end

-- Answers the command at `path` and returns 'told', or returns a rejection as `start_run` does, or nil if the child has
-- never started. `first` is '<same | other input> <the path at which the run first asked>'. `outcomes` is a cache.
local function recall_child(id, child, path, first, outcomes, now)
  local input, first_path = string.match(first, '^(%a+) (.+)$')
  outcomes[id] = outcomes[id] or child_outcomes(id)
  local index = outcomes[id][first_path]
  if index == true then return 'conflict with its first start, whose outcome has expired; give it another ID' end
  local record = index and read_journal(id, index, index)[1]
  if not record or string.find(record, '"error":"run ' .. child .. ' could not be started', 1, true) then return nil end
  if input ~= 'same' then return 'other input, workflow or version' end
  local what, rest = string.match(record, '^{"what": ?"(%a+)", ?"of": ?"[^"]+"(.*), ?"at": ?"[^"]*"}$')
  if not what then return 'conflict with its first start, whose outcome is unreadable; give it another ID' end
  tell_run(id, path, '{"what":"' .. what .. '","of":"' .. path .. '"' .. rest .. ',"at":"' .. iso(now) .. '"}', now)
  return 'told'
end
