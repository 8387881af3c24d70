-- Tracks who holds the values that are stored outside their records. See store/storage/large_values.py.

-- Registers a holder if `json`, a value or a journal record, has a reference (see serialization/large_reference.py).
-- Returns the value's ID, or nil. `kind` is task, auction, run or dead. A dead letter is '<capability> <entry>'.
local function hold_value(kind, holder, json)
  local at = json and string.find(json, '$large value, upgrade streammesh to read it":0,"$large', 1, true)
  local id = at and string.match(json, '^{"[^"]+":0,"[^"]+":"(%x+) ', at - 2)
  if not id or redis.call('EXISTS', TAG .. 'large:~' .. id) == 0 then return nil end
  soft('HSET', TAG .. 'large:~' .. id, 'used', '1', kind .. ' ' .. holder, '1')
  return id
end

-- Keeps the value that `json` refers to, if any, for as long as the run's current journal exists.
local function hold_for_run(id, json)
  local held = hold_value('run', id, json)
  if held then soft('HSET', TAG .. 'large:' .. id, 'value ' .. held, '1') end
end
