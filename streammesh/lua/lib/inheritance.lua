-- Applies the table of wire/inheritance.py. The linker replaces each `INHERITS.<NAME>` with that rule.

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

-- Notes that a call with the record fields `call` has joined the existing work at `key` by its ID. The record's
-- `shared_by` lists the headers for which callers have different values. An erasure by such a header spares the work.
local function note_join(key, call)
  for name, value in pairs(call) do
    if string.sub(name, 1, 7) == 'header.' then
      local stored, listed = unpack(redis.call('HMGET', key, name, 'shared_by'))
      local word = string.sub(name, 8)
      if stored and stored ~= value and not string.find(' ' .. (listed or '') .. ' ', ' ' .. word .. ' ', 1, true) then
        redis.call('HSET', key, 'shared_by', listed and listed .. ' ' .. word or word)
      end
    end
  end
end
