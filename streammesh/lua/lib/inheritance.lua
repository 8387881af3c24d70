-- Applies the table of wire/inheritance.py. The linker replaces each `INHERITS.<NAME>` with that rule.
-- Uses record_index

-- Returns the hop count of work that is started under `rule` by work with `hops`, which may be missing.
local function hops_after(rule, hops) return text((finite(hops) or 0) + rule.hops) end

-- Returns the word of `via` that names the step execution whose budget the work uses, or nil. See wire/lineage.py.
local function budget_in(via) return string.match(via or '', '^~%x+') end

-- Returns the record fields that new work takes from the record `source`. Its headers are those that the code which
-- started `source` has passed on, so they are not filtered again.
local function inherited_fields(rule, source)
  local found = {traceparent = source.traceparent, via = budget_in(source.via), key = rule.key and source.key or nil,
    deadline = rule.deadline and source.deadline or nil}
  if source.hops or rule.hops > 0 then found.hops = hops_after(rule, source.hops) end
  for name, value in pairs(rule.headers and source or {}) do
    if string.sub(name, 1, 7) == 'header.' then found[name] = value end
  end
  return found
end

-- Appends the fields and values of `map` to the flat list `flat`, and returns that list.
local function with_fields(flat, map)
  for name, value in pairs(map) do flat[#flat + 1], flat[#flat + 2] = name, value end
  return flat
end

-- Returns whether the record at `key` may have inherited headers. The index spares reading a long run's whole record.
local function may_have_inherited(key)
  if not redis.call('HGET', key, 'causation') then return false end
  local kind, id = string.match(string.sub(key, #TAG + 1), '^(%a+):(.*)$')
  if kind ~= 'run' then return true end
  local entry = (soft('ZRANGE', index_key(kind, 'ids'), '[' .. id .. ' ', '(' .. id .. '!', 'BYLEX') or {})[1]
  return not entry or #split_words(entry) > 3
end

-- Remembers that a header's value labels shared work, because what that work starts can outlive its record. The sweep
-- forgets the value when no record has it any more. See erasure/shared_work.py.
local function note_shared_value(key, name, value)
  local joins, digest, check_at = index_key('joined', 'headers'), header_digest(name, value), text(clock() + 600000)
  soft('ZADD', joins, check_at, digest)
  local is_root = string.find(key, 'task:', #TAG + 1, true) == #TAG + 1 and not redis.call('HGET', key, 'causation')
    and not string.find(key, '~', #TAG + 1, true)
  if is_root then soft('ZADD', joins, check_at, digest .. ' root') end
end

-- Notes that a call with the record fields `call` has joined the existing work at `key`. The record's `shared_by` lists
-- the headers for which callers have different values. An erasure by such a header spares the work. If a handler has
-- started the work, its headers may be inherited, so a caller without one of them counts as another customer.
local function note_join(key, call)
  local compared = may_have_inherited(key) and fields(redis.call('HGETALL', key)) or call
  for name in pairs(compared) do
    if string.sub(name, 1, 7) == 'header.' then
      local stored, listed, debounce = unpack(redis.call('HMGET', key, name, 'shared_by', 'debounce'))
      local word = string.sub(name, 8)
      local is_listed = string.find(' ' .. (listed or '') .. ' ', ' ' .. word .. ' ', 1, true)
      if stored and stored ~= call[name] then
        if not is_listed then
          redis.call('HSET', key, 'shared_by', listed and listed .. ' ' .. word or word)
          note_shared_value(key, name, stored)
        end
        -- A debounced task takes the headers of its last call.
        if debounce and call[name] then note_shared_value(key, name, call[name]) end
      end
    end
  end
end
