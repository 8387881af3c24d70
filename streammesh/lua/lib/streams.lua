-- Stream helpers: create, append and clear, and handle entries that were added by a plain XADD.
-- Uses record_index

-- Streams that this call has appended to, and which therefore exist.
local FILLED = {}

-- Returns 'stream' if the stream exists, 'none' if it can be created, and false if the key has the wrong type.
local function stream_kind(stream)
  if FILLED[stream] then return 'stream' end
  local kind = redis.call('TYPE', stream)
  kind = kind.ok or kind
  return (kind == 'stream' or kind == 'none') and kind
end

-- Creates a stream and its consumer group, and registers it: as the inbox or mailbox of `agent` if that is given,
-- otherwise as a queue of `capability`.
local function create_stream(stream, capability, agent, now)
  redis.call('XGROUP', 'CREATE', stream, 'agents', '0', 'MKSTREAM')
  if agent then
    soft('ZADD', TAG .. 'inboxes', text(now), agent)
  else
    soft('SADD', TAG .. 'caps', capability)
  end
end

-- Appends a task's `entry` (a flat list). Every task enters a stream here. `kind` is the result of `stream_kind`.
-- Returns the entry ID, or nil if the stream cannot be written.
local function add_entry(stream, kind, capability, agent, entry, now)
  if kind == 'none' then create_stream(stream, capability, agent, now) end
  local id = kind and soft('XADD', stream, '*', unpack(entry))
  FILLED[stream] = id
  return id
end

-- Acknowledges and deletes entries, in batches that Lua can unpack. These commands fail only if the key has the wrong
-- type, and that must not abort a settle.
local function ack_and_delete(stream, entries)
  for from = 1, #entries, 1000 do
    local to = math.min(from + 999, #entries)
    redis.pcall('XACK', stream, 'agents', unpack(entries, from, to))
    redis.pcall('XDEL', stream, unpack(entries, from, to))
  end
end

-- The values of RECORD_FIELDS in wire/task_options.py.
local RECORD_OPTIONS = {'key', 'cost', '~attempt_timeout', '~retry_limit'}
-- The optional entry fields, in wire order. The record stores any other field as `header.<name>`.
local WIRE = {'capability', 'deadline', 'run', 'step', 'correlation', 'causation', 'hops', 'via', 'traceparent', 'by',
  'refused', 'first_attempt_at', unpack(RECORD_OPTIONS)}

-- Maximum number of fields plus values in an entry added by a plain XADD.
local WIDEST = 2000
-- Approximate maximum size of a reply. A larger entry becomes a dead letter.
local BUDGET = 8388608

-- Returns the entry's `id` field if it is valid, otherwise an ID made from `raw_prefix` and the entry ID.
local function identity(values, entry, raw_prefix)
  local id = values.id
  local fits = id and (#id <= 128 or #id <= 145 and string.find(id, '~failure%-%x+$'))
  if fits and string.find(id, '^[%w_.:~/%-]+$') then return id end
  return raw_prefix .. '~' .. entry
end

-- Returns the ID for an entry that has no record. `~` and `/` are reserved for generated IDs, which always have a
-- record, so an ID that contains them is replaced.
local function id_for_new_record(id, entry, raw_prefix)
  return string.find(id, '[~/]') and raw_prefix .. '~' .. entry or id
end

-- 32-bit XOR. Redis has the `bit` library, but fakeredis does not.
local function xor(a, b)
  if bit then return bit.bxor(a, b) % 4294967296 end
  local sum, bit_value = 0, 1
  while a > 0 or b > 0 do
    if a % 2 ~= b % 2 then sum = sum + bit_value end
    a, b, bit_value = math.floor(a / 2), math.floor(b / 2), 2 * bit_value
  end
  return sum
end

-- Returns the shard that owns `id`, or nil if it is this shard. Must match keys.Keys.shard_of, which uses the CRC-32 of
-- the part before the first colon.
local function foreign_shard(id, shards)
  if shards < 2 or string.find(id, '[~/]') then return nil end
  local crc = 4294967295
  for i = 1, #(string.match(id, '^[^:]*')) do
    crc = xor(crc, string.byte(id, i))
    for _ = 1, 8 do
      local odd = crc % 2
      crc = math.floor(crc / 2)
      if odd == 1 then crc = xor(crc, 3988292384) end
    end
  end
  local home = (4294967295 - crc) % shards
  return home ~= tonumber(string.match(TAG, '/(%d+)%a*}') or 0) and home or nil
end

-- Builds the error for an entry that was added to the wrong shard. Its dead letter gets `new_id`, which belongs to this
-- shard, so that it can be replayed.
local function wrong_shard_error(id, home, new_id)
  return 'the ID ' .. id .. ' belongs to shard ' .. text(home) .. ', but the entry was added to ' .. TAG ..
    '; add it to that shard, or enqueue it with a client. A replay from here uses the ID ' .. new_id
end

-- Creates the record for an entry added by a plain XADD. Unknown fields become headers, unless they start with `~`.
-- Only a run can create a step, so `run` and `step` are ignored.
local function adopt(id, values, capability, entry, now)
  values.run, values.step = nil, nil
  local key = TAG .. 'task:' .. id
  redis.call('HSET', key, 'state', 'queued', 'capability', capability, 'payload', values.payload or '{}', 'enqueued_at',
    values.at or iso(now), 'entry', entry)
  local known = {id = true, payload = true, attempt = true, at = true, capability = true, type = true, reply_to = true}
  for _, name in ipairs(WIRE) do
    if values[name] and not known[name] then redis.call('HSET', key, name, values[name]) end
    known[name] = true
  end
  local headers = false
  for name, value in pairs(values) do
    if not known[name] and string.sub(name, 1, 1) ~= '~' then
      headers = redis.call('HSET', key, 'header.' .. name, value)
    end
  end
  if headers then reindex_task(id, now) end
end

-- Returns the idle time of a pending entry, in ms.
local function idle_time(stream, entry)
  local delivery = redis.pcall('XPENDING', stream, 'agents', entry, entry, 1)
  return not delivery.err and delivery[1] and delivery[1][3] or 0
end

-- Lets the entries of a consumer age. Those that it renewed while the clock was ahead would not until that time.
local function restart_idle_times(stream, group, consumer, count)
  for _, delivery in ipairs(redis.call('XPENDING', stream, group, '-', '+', count, consumer)) do
    if delivery[3] <= 0 then redis.call('XCLAIM', stream, group, consumer, 0, delivery[1], 'JUSTID') end
  end
end

-- Appends a message to the mailbox of `agent` in this shard. Further arguments are entry fields and values. If the
-- agent is gone, the next sweep drains the mailbox.
local function post_mail(agent, kind, id, payload, now, ...)
  local stream = TAG .. 'mail:' .. agent
  if redis.call('EXISTS', stream) == 0 then create_stream(stream, nil, agent, now) end
  soft('XADD', stream, '*', 'id', id, 'type', kind, 'payload', payload, 'at', iso(now), ...)
end

-- Leaves a running entry that was delivered again, to `reader`. An entry that memory_turns has delivered early goes
-- back to its owner, so that it is taken over without delay if that agent dies.
local function leave_with_owner(stream, entry, owner, reader)
  if owner and owner ~= reader and redis.call('EXISTS', TAG .. 'memory:turns') == 1 then
    redis.call('XCLAIM', stream, 'agents', owner, 0, entry, 'JUSTID')
  end
end
