-- Concurrency and rate limits, and the wait queues ("lines") of the tasks that they block.
-- Uses streams

-- A capability with limits has a wait queue for each of its streams. `wait:<queue>` holds the queued tasks, and
-- `turns:<queue>` holds their keys in turn order. A task gets its stream entry only when it may start, and its record
-- lists the buckets that it holds in `slots`. A script that makes a start possible adds a `bell` entry to the stream,
-- which wakes an agent.

-- Per-call caches. GATES maps a capability to '<order> <limit names>', or to false if it has no limits. The order is
-- `line`, `fair`, or `over` if the limits were removed while tasks waited. RUNG has the queues that need no more bells.
local GATES, LIMITS, RUNG = {}, {}, {}
-- Buckets whose free slots have been announced. An entry is cleared when the bucket is found full again.
local OPENED = {}
-- Per-call caches, because every task of a batch needs these values. USED maps a bucket to its number of taken slots.
-- FIRSTS and HAS_TURN map `<queue> <key>` to the first waiting task (or false), and to whether the key has a turn.
local USED, FIRSTS, HAS_TURN = {}, {}, {}

local function read_gates(capabilities)
  local stored = #capabilities > 0 and soft('HMGET', TAG .. 'gated', unpack(capabilities)) or {}
  for i, capability in ipairs(capabilities) do GATES[capability] = stored[i] or false end
end

local function gates_of(capability)
  if GATES[capability] == nil then read_gates({capability}) end
  return GATES[capability]
end

local function names_of(gates) return string.gmatch(string.sub(gates, 6), '%S+') end

local function limit_of(name)
  if not LIMITS[name] then
    local limit = fields(soft('HGETALL', TAG .. 'limit:' .. name) or {})
    local rate, per = finite(limit.rate), finite(limit.per)
    LIMITS[name] = {concurrency = finite(limit.concurrency), each = limit.each == 'key',
      strict = limit.strict == '1' or limit.strict == 'stop', stops = limit.strict == 'stop',
      gap = rate and per and 1000 * per / rate or 0, burst = finite(limit.burst) or 1,
      capabilities = limit.capabilities or ''}
  end
  return LIMITS[name]
end

-- Returns a task's key in the wait queue. A plain XADD can supply any key, so unsafe keys are hashed.
local function key_in_line(task)
  local key = task.key or ''
  if key == '' then return '-' end
  return #key <= 128 and not string.find(key, '[^!-z|~]') and key or redis.sha1hex(key)
end

local function bucket_of(name, task) return limit_of(name).each and name .. ':' .. key_in_line(task) or name end

-- Returns a task's queue name: its capability, plus its priority if it has one.
local function queue_of(task) return task.capability .. (task.priority and ':' .. task.priority or '') end

-- Wakes an agent if a key in `queue` has a turn, unless an unread entry will do so.
local function ring_bell(queue, now)
  if RUNG[queue] then return end
  local first = soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {}
  if not finite(first[2]) then return end
  RUNG[queue] = true
  local stream = TAG .. 'tasks:' .. queue
  local pending = redis.pcall('XPENDING', stream, 'agents')
  if not pending.err and redis.call('XLEN', stream) > pending[1] then return end
  local capability = string.match(queue, '^[^:]+')
  add_entry(stream, stream_kind(stream), capability, nil, {'bell', '1'}, now)
  -- Metrics subtract bells from the stream's entry count.
  soft('HINCRBY', TAG .. 'totals:' .. capability, 'bells', 1)
end

-- Returns the lowest turn, or 0.
local function lowest_turn(queue)
  return finite((soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {})[2]) or 0
end

-- Returns the position, ID and sorted set member of the first waiting task of `key`.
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

-- Removes `member` from the wait queue.
local function remove_from_line(queue, key, member)
  soft('ZREM', TAG .. 'wait:' .. queue, member)
  FIRSTS[queue .. ' ' .. key] = nil
end

local function lose_turn(queue, key)
  HAS_TURN[queue .. ' ' .. key] = nil
  soft('ZREM', TAG .. 'turns:' .. queue, key)
end

-- Gives `key` its next turn. In fair order, that is one round after `after`. Otherwise it is the position of the key's
-- first task. A key without tasks has no turn.
local function set_turn(queue, gates, key, after)
  local place = first_of(queue, key)
  if not place then return lose_turn(queue, key) end
  if string.sub(gates, 1, 4) == 'fair' then
    local capability = string.match(queue, '^[^:]+')
    place = after + 1 / (finite(soft('HGET', TAG .. 'weights:' .. capability, key)) or 1)
  end
  soft('ZADD', TAG .. 'turns:' .. queue, string.format('%.6f', place), key)
end

-- Returns the queues, at every priority, of the capabilities that use the limit `name`.
local function queues_of(name)
  local queues = {}
  for capability in string.gmatch(limit_of(name).capabilities, '%S+') do
    for _, lane in ipairs({'', ':high', ':low'}) do queues[#queues + 1] = capability .. lane end
  end
  return queues
end

-- Announces that `bucket` has a free slot or token.
local function open_bucket(bucket, now)
  if OPENED[bucket] then return end
  OPENED[bucket] = true
  local name, key = string.match(bucket, '^([^:]+):?(.*)$')
  for _, queue in ipairs(queues_of(name)) do
    if key == '' then
      ring_bell(queue, now)
    elseif soft('ZSCORE', TAG .. 'turns:' .. queue, key) == 'inf' then
      set_turn(queue, gates_of(string.match(queue, '^[^:]+')) or 'over', key, lowest_turn(queue))
      ring_bell(queue, now)
    end
  end
end

-- Frees a task's slot in `bucket`. A per-key limit has one set per key, and one set for all keys.
local function drop_slot(bucket, id)
  soft('SREM', TAG .. 'slots:' .. bucket, id)
  USED[bucket] = nil
  local name = string.match(bucket, '^([^:]+):')
  if name then soft('SREM', TAG .. 'slots:' .. name, id) end
end

-- Frees the slots of a task that is no longer running, or ended before it started. A limit with strict order keeps its
-- slot until the task has `ended` (true or 'dead'). With strict = 'stop', a dead task keeps the slot indefinitely.
local function left_running(id, task, ended, now)
  if not task.slots then return end
  local kept = {}
  for bucket in string.gmatch(task.slots, '%S+') do
    local limit = limit_of(string.match(bucket, '^[^:]+'))
    if limit.strict and not ended or limit.stops and ended == 'dead' then
      kept[#kept + 1] = bucket
    else
      drop_slot(bucket, id)
      open_bucket(bucket, now)
    end
  end
  task.slots = kept[1] and table.concat(kept, ' ')
  if task.slots then
    redis.call('HSET', TAG .. 'task:' .. id, 'slots', task.slots)
    -- Keep the record, because it explains why the key is blocked.
    if ended then redis.call('PERSIST', TAG .. 'task:' .. id) end
  else
    redis.call('HDEL', TAG .. 'task:' .. id, 'slots')
  end
end

-- The last position that this call assigned. Positions are reserved in blocks of 1,000.
local last_place

local function next_place()
  if not last_place or last_place % 1000 == 999 then
    last_place = 1000 * redis.call('INCR', TAG .. 'arrivals')
  else
    last_place = last_place + 1
  end
  return string.format('%015.0f', last_place)
end

-- Adds a task to its wait queue, at its previous position if it had one, and returns the position. Returns nil and
-- changes nothing if the key has the wrong type.
local function stand_in_line(id, task, gates, now)
  local queue, key = queue_of(task), key_in_line(task)
  local cache_key, place = queue .. ' ' .. key, task.place or next_place()
  if not soft('ZADD', TAG .. 'wait:' .. queue, 0, key .. ' ' .. place .. ' ' .. id) then return nil end
  if FIRSTS[cache_key] == false or task.place then FIRSTS[cache_key] = nil end
  if task.place or not HAS_TURN[cache_key] then
    local turn = soft('ZSCORE', TAG .. 'turns:' .. queue, key)
    local first = turn ~= 'inf' and string.sub(gates, 1, 4) ~= 'fair' and finite(place) < (finite(turn) or 0)
    -- A task that still holds its slot may continue, although its key is blocked for other tasks.
    if not turn or first or turn == 'inf' and task.slots then
      set_turn(queue, gates, key, lowest_turn(queue))
    end
    HAS_TURN[cache_key] = true
  end
  ring_bell(queue, now)
  return place
end

-- Like `stand_in_line`, and also updates the task's existing record.
local function join_line(id, task, gates, now)
  local place = stand_in_line(id, task, gates, now)
  if place then redis.call('HSET', TAG .. 'task:' .. id, 'state', 'queued', 'entry', '', 'place', place) end
  return place
end

-- Unregisters a capability whose limits were removed, once all its wait queues are empty.
local function no_more_lines(queue)
  local capability = string.match(queue, '^[^:]+')
  local turns = TAG .. 'turns:' .. capability
  if redis.call('EXISTS', turns, turns .. ':high', turns .. ':low') == 0 then
    soft('HDEL', TAG .. 'gated', capability)
  end
end

-- Removes a task from its wait queue.
local function leave_line(id, task)
  local queue, key = queue_of(task), key_in_line(task)
  remove_from_line(queue, key, key .. ' ' .. (task.place or '') .. ' ' .. id)
  if not first_of(queue, key) then lose_turn(queue, key) end
end

-- Whether a stream entry with the fields `flat` only wakes agents.
local function is_bell(flat) return flat[1] == 'bell' and #flat == 2 end

-- Whether the stream entry `e` belongs to the task `id`, and that task has already passed its limits.
local function is_admitted(id, e)
  local task = redis.pcall('HMGET', TAG .. 'task:' .. id, 'entry', 'state', 'slots')
  -- A script wrote this entry, and the record was deleted by hand. The task may still be running.
  if not task[2] and e[2][2] == id and e[2][5] == 'attempt' and e[2][7] == 'at' then return true end
  return task[1] == e[1] and (task[2] == 'running' or task[3])
end

-- Returns the newest entry of `stream` within the XREVRANGE bound `last`, if it has yet to move to the wait queue. Such
-- entries come from a plain XADD or predate the limits, and are always the newest entries of the stream.
local function newest_unsorted(stream, last, raw_prefix)
  while true do
    local e = (redis.pcall('XREVRANGE', stream, last, '-', 'COUNT', 1) or {})[1]
    if not e then return nil end
    if not is_bell(e[2]) then
      local id = identity(fields(e[2]), e[1], raw_prefix)
      return not is_admitted(id, e) and not is_admitted(raw_prefix .. '~' .. e[1], e) and e or nil
    end
    last = '(' .. e[1]
  end
end
