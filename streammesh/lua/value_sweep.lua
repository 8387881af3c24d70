#!lua flags=allow-oom
-- Checks the holders of the large values that are due, and deletes the values that have none.
-- KEYS 1 prefix of the shard
-- ARGV 1 ms after which a value that never had a holder is deleted  2 '1' if the caller has the external storage
-- Returns {1 if more values may be due or else 0, the IDs that the caller must delete from the external storage...}
-- Called by store.storage.large_values.LargeValues.sweep
local now = clock()
local index = TAG .. 'large:~'
local reply = {0}

-- Returns for how many more ms the holder keeps the value `id`, or nil if it no longer has the value.
local function kept_for(kind, holder, id)
  if kind == 'dead' then
    local capability, entry = string.match(holder, '^(.*) (%S+)$')
    return (soft('XRANGE', TAG .. 'dead:' .. capability, entry, entry) or {})[1] and math.huge
  end
  -- The copy of a replaced run or of a generation exists until it is archived.
  if kind == 'replaced' then return redis.call('EXISTS', TAG .. 'large:' .. holder) == 1 and math.huge end
  local key, held = TAG .. kind .. ':' .. holder, false
  if kind == 'run' then
    -- This hash is deleted whenever the journal starts again.
    held = soft('HEXISTS', TAG .. 'large:' .. holder, 'value ' .. id) == 1
  else
    for _, json in ipairs(soft('HMGET', key, 'payload', 'result') or {}) do
      held = held or json and string.find(json, id, 1, true)
    end
  end
  local ttl = held and redis.call('PTTL', key) or -2
  return ttl == -1 and math.huge or ttl >= 0 and ttl or nil
end

local due = redis.call('ZRANGE', index, '-inf', text(now), 'BYSCORE', 'LIMIT', 0, 20)
if #due == 20 then reply[1] = 1 end
for _, id in ipairs(due) do
  local key = index .. id
  local value = fields(soft('HGETALL', key) or {})
  local age = now - (finite(value.at) or 0)
  local left = not value.used and age < tonumber(ARGV[1]) and tonumber(ARGV[1]) - age or nil
  for name in pairs(value) do
    local kind, holder = string.match(name, '^(%a+) (.+)$')
    local kept = kind and kept_for(kind, holder, id)
    if kept then left = math.max(left or 0, kept) elseif kind then redis.call('HDEL', key, name) end
  end
  if left then
    -- A holder can also be deleted early. Older values are checked less often, down to every ten minutes.
    redis.call('ZADD', index, text(now + math.min(left + 1, math.max(2000, age / 4), 600000)), id)
  elseif value['in'] == 'storage' then
    redis.call('ZADD', index, text(now + (ARGV[2] == '1' and 60000 or 10000)), id)
    if ARGV[2] == '1' then reply[#reply + 1] = id end
  else
    redis.call('DEL', key, key .. ':pieces')
    redis.call('ZREM', index, id)
    -- Freeing many values in one call would block Redis.
    reply[1] = 1
    break
  end
end
return reply
