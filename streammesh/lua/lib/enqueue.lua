-- New tasks.
-- Uses streams, deadlines, runaway_limits, limits

-- Stream -> whether it has older tasks that are not in the line yet.
local BACKLOGS = {}

-- A new task must follow such tasks through the stream, or it would overtake them.
local function has_backlog(stream)
  if BACKLOGS[stream] == nil then BACKLOGS[stream] = newest_unsorted(stream, '+', '') ~= nil end
  return BACKLOGS[stream]
end

-- Enqueues one task: record and entry, or record and due time. `kind` is what `stream_kind` said of the stream, `extra`
-- a flat list of names and values for the record: `waiters priority to chosen emit_to` stay there, `header.x` is `x` in
-- the entry, a deadline may be '+ms' (and then a second one), `bounds` is for `bounded` alone. Returns 'ok', or
-- 'duplicate <state>' or 'conflict <state>' for a known id ('conflict other <capability>' where it is that of another
-- one), 'refused due <ms>' (it would be due so long after its deadline), or 'refused <guard> <limit>', 'refused limits'
-- (it is for one agent, and its capability has limits), or 'unusable <key>' where that takes nothing (nothing changed),
-- and what the stream is now.
local function enqueue(stream, kind, capability, id, payload, when, extra, now, at)
  local key = TAG .. 'task:' .. id
  local known = try('HMGET', key, 'state', 'payload', 'capability')
  if known.err and check_rights(known, 'HGET', key, 'state') then return 'conflict unusable', kind end
  if known[1] then
    if known[3] and known[3] ~= capability then return 'conflict other ' .. known[3], kind end
    return (known[2] == payload and 'duplicate ' or 'conflict ') .. known[1], kind
  end
  if not kind then return 'unusable ' .. stream, kind end
  local gates = gates_of(capability)
  local inbox = (gates or kind == 'none') and string.match(stream, '^inbox:(.+)$', #TAG + 1)
  if gates and inbox then return 'refused limits', kind end
  local line, deadline
  local due = when ~= '' and (string.sub(when, 1, 1) == '+' and now + tonumber(string.sub(when, 2)) or tonumber(when))
  for j = 1, #extra, 2 do
    if extra[j] == 'deadline' then
      extra[j + 1] = earliest(extra[j + 1], now)
      deadline = extra[j + 1]
      local late = due and due - tonumber(deadline)
      if late and late >= 0 then return 'refused due ' .. text(late), kind end
    end
    if extra[j] == 'bounds' then line = fields(extra) end
  end
  if line then
    local refused = bounded(line, 'task ' .. capability, now)
    if refused then return refused, kind end
    record_in_flow(line.correlation, {task = capability, id = id, causation = line.causation, hops = line.hops,
      by = line.by,
      at = at})
  end
  local entry = {'id', id, 'payload', payload, 'attempt', '1', 'at', at}
  local record = {'state', 'queued', 'capability', capability, 'payload', payload, 'enqueued_at', at}
  for j = 1, #extra, 2 do
    local name, value = extra[j], extra[j + 1]
    if name ~= 'bounds' then
      record[#record + 1] = name
      record[#record + 1] = value
    end
    if name == 'to' then name, value = 'capability', capability end
    if name ~= 'waiters' and name ~= 'priority' and name ~= 'bounds' and name ~= 'chosen' and name ~= 'emit_to'
      and name ~= 'place' then
      entry[#entry + 1] = string.sub(name, 1, 7) == 'header.' and string.sub(name, 8) or name
      entry[#entry + 1] = value
    end
  end
  if #record > 2 * WIDEST then return 'unusable headers', kind end
  if when == '' and gates and not has_backlog(stream) then
    local place = stand_in_line(id, fields(record), gates, now)
    if not place then return 'unusable ' .. TAG .. 'wait:' .. capability, kind end
    redis.call('HSET', key, 'entry', '', 'place', place, unpack(record))
  elseif when == '' then
    local place = add_entry(stream, kind, capability, inbox, entry, now)
    if not place then return 'unusable ' .. stream, kind end
    kind = 'stream'
    record[#record + 1] = 'entry'
    record[#record + 1] = place
    redis.call('HSET', key, unpack(record))
  else
    record[2] = 'delayed'
    record[#record + 1] = 'due'
    record[#record + 1] = text(due)
    if string.sub(when, 1, 1) == '+' then
      record[#record + 1] = 'delay'
      record[#record + 1] = string.sub(when, 2)
    end
    if not soft('ZADD', TAG .. 'due', text(due), 'task:' .. id) then return 'unusable ' .. TAG .. 'due', kind end
    soft('SADD', TAG .. 'caps', capability)
    redis.call('HSET', key, unpack(record))
  end
  watch_deadline(id, deadline)
  return 'ok', kind
end
