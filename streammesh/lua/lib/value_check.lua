-- Checks the large values that a call refers to, before the script writes anything. The linker adds this file to a
-- script only for calls with a reference. See store/storage/checked_references.py.

-- Returns whether the value `id` is complete, and no sweep can have begun to delete it.
local function value_is_safe(id, now)
  local key = TAG .. 'large:~' .. id
  local value = fields(redis.call('HGETALL', key))
  if value['in'] ~= 'storage' and redis.call('EXISTS', key .. ':pieces') == 0 then return false end
  -- The sweep of every release removes the last holder before it deletes a value.
  for name in pairs(value) do
    if string.find(name, ' ', 1, true) then return true end
  end
  -- A writer has the reference of a value in the storage only once the object exists.
  local complete = value['in'] == 'storage' or value.whole
  -- The age must match ABANDONED_AFTER_S in store/storage/large_values.py.
  return complete and not value.used and now - (finite(value.at) or 0) < 3600000
end

-- Removes the last argument, which lists value IDs. Returns an error reply with those that are lost, or nil.
local function check_values()
  local ids, lost, now = ARGV[#ARGV], {}, clock()
  ARGV[#ARGV] = nil
  for id in string.gmatch(ids, '%x+') do
    if not value_is_safe(id, now) then lost[#lost + 1] = id end
  end
  if lost[1] then return redis.error_reply('VALUESLOST ' .. table.concat(lost, ' ')) end
end
