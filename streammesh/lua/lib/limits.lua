-- Limits: how many tasks run at once and how often one starts, and the line of those that wait for that.
-- Uses streams

-- A capability with limits has a line beside each of its streams: `wait:<queue>` has its queued tasks, `turns:<queue>`
-- their keys in the order of their turns. A task gets its entry when it may begin, and its record says in `slots` what
-- it holds. The stream itself wakes agents: each script that makes a start possible adds a `bell` to it.

-- Capability -> the word for its order (`line`, `fair`, or `over` when its limits were taken away while tasks waited)
-- and the names of its limits; false where it has none. All are read once in a call.
local GATES, LIMITS, RUNG = {}, {}, {}
-- Limits of which the free slots are offered already; until an agent finds one full again.
local OPENED = {}
-- Values that this call has read, and keeps right: a batch asks for them again with each of its tasks. Bucket -> how
-- many slots are taken; `<queue> <key>` -> the first one in line (false: nobody), and whether the key has a turn.
local USED, FIRSTS, SEATED = {}, {}, {}

local function read_gates(capabilities)
  local said = #capabilities > 0 and soft('HMGET', TAG .. 'gated', unpack(capabilities)) or {}
  for i, capability in ipairs(capabilities) do GATES[capability] = said[i] or false end
end

local function gates_of(capability)
  if GATES[capability] == nil then read_gates({capability}) end
  return GATES[capability]
end

local function names_of(gates) return string.gmatch(string.sub(gates, 6), '%S+') end

local function limit_of(name)
  if not LIMITS[name] then
    local l = fields(soft('HGETALL', TAG .. 'limit:' .. name) or {})
    local rate, per = finite(l.rate), finite(l.per)
    LIMITS[name] = {concurrency = finite(l.concurrency), each = l.each == 'key',
      strict = l.strict == '1' or l.strict == 'stop', stops = l.strict == 'stop',
      gap = rate and per and 1000 * per / rate or 0, burst = finite(l.burst) or 1, capabilities = l.capabilities or ''}
  end
  return LIMITS[name]
end

-- The key under which a task waits; one that somebody added by hand may say anything.
local function key_in_line(r)
  local key = r.key or ''
  if key == '' then return '-' end
  return #key <= 128 and not string.find(key, '[^!-z|~]') and key or redis.sha1hex(key)
end

local function bucket_of(name, r) return limit_of(name).each and name .. ':' .. key_in_line(r) or name end

-- The queue of the task with the record `r`: its capability, and its lane where it has one.
local function queue_of(r) return r.capability .. (r.priority and ':' .. r.priority or '') end

-- Wakes an agent, where somebody in the line of `queue` may have a turn and no other entry does it already.
local function ring(queue, now)
  if RUNG[queue] then return end
  local first = soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {}
  if not finite(first[2]) then return end
  RUNG[queue] = true
  local stream = TAG .. 'tasks:' .. queue
  local pending = redis.pcall('XPENDING', stream, 'agents')
  if not pending.err and redis.call('XLEN', stream) > pending[1] then return end
  local capability = string.match(queue, '^[^:]+')
  add_entry(stream, stream_kind(stream), capability, nil, {'bell', '1'}, now)
  -- The numbers of a mesh leave them out.
  soft('HINCRBY', TAG .. 'totals:' .. capability, 'bells', 1)
end

-- The lowest turn, or 0.
local function lowest(queue)
  return finite((soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {})[2]) or 0
end

-- Place and id of the first task of `key` in the line of `queue`, and how the line names it.
local function first_of(queue, key)
  local member = FIRSTS[queue .. ' ' .. key]
  if member == nil then
    member = (soft('ZRANGEBYLEX', TAG .. 'wait:' .. queue, '[' .. key .. ' ', '(' .. key .. '!', 'LIMIT', 0, 1)
      or {})[1] or false
    FIRSTS[queue .. ' ' .. key] = member
  end
  if not member then return nil end
  local place, id = string.match(member, '^%S+ (%d+) (.+)$')
  return tonumber(place), id, member
end

-- Takes `member` of `key` out of the line.
local function remove(queue, key, member)
  soft('ZREM', TAG .. 'wait:' .. queue, member)
  FIRSTS[queue .. ' ' .. key] = nil
end

local function lose_turn(queue, key)
  SEATED[queue .. ' ' .. key] = nil
  soft('ZREM', TAG .. 'turns:' .. queue, key)
end

-- Gives `key` its next turn: in fair order behind one round of the others, else by the place of its first task. A key
-- without tasks has none.
local function set_turn(queue, gates, key, after)
  local place = first_of(queue, key)
  if not place then return lose_turn(queue, key) end
  if string.sub(gates, 1, 4) == 'fair' then
    local capability = string.match(queue, '^[^:]+')
    place = after + 1 / (finite(soft('HGET', TAG .. 'weights:' .. capability, key)) or 1)
  end
  soft('ZADD', TAG .. 'turns:' .. queue, string.format('%.6f', place), key)
end

-- The lanes of the capabilities that have the limit `name`.
local function queues_of(name)
  local queues = {}
  for capability in string.gmatch(limit_of(name).capabilities, '%S+') do
    for _, lane in ipairs({'', ':high', ':low'}) do queues[#queues + 1] = capability .. lane end
  end
  return queues
end

-- A slot or a token of `bucket` is there: the next one may begin.
local function open_bucket(bucket, now)
  if OPENED[bucket] then return end
  OPENED[bucket] = true
  local name, key = string.match(bucket, '^([^:]+):?(.*)$')
  for _, queue in ipairs(queues_of(name)) do
    if key == '' then
      ring(queue, now)
    elseif soft('ZSCORE', TAG .. 'turns:' .. queue, key) == 'inf' then
      set_turn(queue, gates_of(string.match(queue, '^[^:]+')) or 'over', key, lowest(queue))
      ring(queue, now)
    end
  end
end

-- Takes the slot of `bucket` from the task `id`. A limit for each key has a set for each, and one of all.
local function drop_slot(bucket, id)
  soft('SREM', TAG .. 'slots:' .. bucket, id)
  USED[bucket] = nil
  local name = string.match(bucket, '^([^:]+):')
  if name then soft('SREM', TAG .. 'slots:' .. name, id) end
end

-- The task `id` with the record `r` has left `running`, or ended before it came to that: its slots are free, and the
-- next ones begin. Those of a limit in strict order stay with it until it has `ended` (true, or 'dead'), and with a
-- dead one for ever where the limit says so.
local function left_running(id, r, ended, now)
  if not r.slots then return end
  local kept = {}
  for bucket in string.gmatch(r.slots, '%S+') do
    local l = limit_of(string.match(bucket, '^[^:]+'))
    if l.strict and not ended or l.stops and ended == 'dead' then
      kept[#kept + 1] = bucket
    else
      drop_slot(bucket, id)
      open_bucket(bucket, now)
    end
  end
  r.slots = kept[1] and table.concat(kept, ' ')
  if r.slots then
    redis.call('HSET', TAG .. 'task:' .. id, 'slots', r.slots)
    -- Its record says why nobody else begins.
    if ended then redis.call('PERSIST', TAG .. 'task:' .. id) end
  else
    redis.call('HDEL', TAG .. 'task:' .. id, 'slots')
  end
end

-- The last place that this call has given out: it takes a thousand at once.
local last_place

local function next_place()
  if not last_place or last_place % 1000 == 999 then
    last_place = 1000 * redis.call('INCR', TAG .. 'arrivals')
  else
    last_place = last_place + 1
  end
  return string.format('%015.0f', last_place)
end

-- Puts the queued task `id` into the line of its capability, in the place that it had, if any; returns the place, for
-- its record. Nothing is returned, and nothing changed, where the key of the line holds another type.
local function stand_in_line(id, r, gates, now)
  local queue, key = queue_of(r), key_in_line(r)
  local word, place = queue .. ' ' .. key, r.place or next_place()
  if not soft('ZADD', TAG .. 'wait:' .. queue, 0, key .. ' ' .. place .. ' ' .. id) then return nil end
  if FIRSTS[word] == false or r.place then FIRSTS[word] = nil end
  if r.place or not SEATED[word] then
    local turn = soft('ZSCORE', TAG .. 'turns:' .. queue, key)
    local first = turn ~= 'inf' and string.sub(gates, 1, 4) ~= 'fair' and finite(place) < (finite(turn) or 0)
    -- One that still has its slot goes on, though its key is held back for all others.
    if not turn or first or turn == 'inf' and r.slots then
      set_turn(queue, gates, key, lowest(queue))
    end
    SEATED[word] = true
  end
  ring(queue, now)
  return place
end

-- The same for a task that has a record.
local function join_line(id, r, gates, now)
  local place = stand_in_line(id, r, gates, now)
  if place then redis.call('HSET', TAG .. 'task:' .. id, 'state', 'queued', 'entry', '', 'place', place) end
  return place
end

-- A capability whose limits were taken away has no line any more, once all of them are empty.
local function no_more_lines(queue)
  local capability = string.match(queue, '^[^:]+')
  local turns = TAG .. 'turns:' .. capability
  if redis.call('EXISTS', turns, turns .. ':high', turns .. ':low') == 0 then
    soft('HDEL', TAG .. 'gated', capability)
  end
end

-- Takes the queued task `id` out of its line.
local function leave_line(id, r)
  local queue, key = queue_of(r), key_in_line(r)
  remove(queue, key, key .. ' ' .. (r.place or '') .. ' ' .. id)
  if not first_of(queue, key) then lose_turn(queue, key) end
end

-- Whether a stream entry with the fields `flat` only wakes agents.
local function is_bell(flat) return flat[1] == 'bell' and #flat == 2 end

-- Whether the stream entry `e` belongs to the task `id`, and that task has already passed its limits.
local function is_admitted(id, e)
  local r = redis.pcall('HMGET', TAG .. 'task:' .. id, 'entry', 'state', 'slots')
  -- A script wrote this entry, and the record was deleted by hand. The task may still be running.
  if not r[2] and e[2][2] == id and e[2][5] == 'attempt' and e[2][7] == 'at' then return true end
  return r[1] == e[1] and (r[2] == 'running' or r[3])
end

-- The newest entry of `stream` within the XREVRANGE bound `last`, if it has yet to be moved into the line. Such entries
-- come from a raw XADD, or from before the limits were declared. They are always the newest ones of the stream.
-- `word` is the first word of raw IDs.
local function newest_unsorted(stream, last, word)
  while true do
    local e = (redis.pcall('XREVRANGE', stream, last, '-', 'COUNT', 1) or {})[1]
    if not e then return nil end
    if not is_bell(e[2]) then
      local id = identity(fields(e[2]), e[1], word)
      return not is_admitted(id, e) and not is_admitted(word .. '~' .. e[1], e) and e or nil
    end
    last = '(' .. e[1]
  end
end
