-- Streams of entries: how they are made, added to and cleared, and entries that somebody added by hand.

-- Streams that this call has added to: they are there.
local FILLED = {}

-- Whether `stream` can be added to: 'stream' when it is there, 'none' when it can be made, else nothing.
local function stream_kind(stream)
  if FILLED[stream] then return 'stream' end
  local kind = redis.call('TYPE', stream)
  kind = kind.ok or kind
  return (kind == 'stream' or kind == 'none') and kind
end

-- Makes `stream` with its group, from its first entry, and lists it: inbox or mail of `agent`, or a lane of
-- `capability`.
local function create_stream(stream, capability, agent, now)
  redis.call('XGROUP', 'CREATE', stream, 'agents', '0', 'MKSTREAM')
  if agent then
    soft('ZADD', TAG .. 'inboxes', text(now), agent)
  else
    soft('SADD', TAG .. 'caps', capability)
  end
end

-- The one door by which a task comes into a stream: adds `entry`, a flat list, where `kind` is what `stream_kind` said.
-- Returns its id; nothing where the stream takes none any more.
local function add_entry(stream, kind, capability, agent, entry, now)
  if kind == 'none' then create_stream(stream, capability, agent, now) end
  local id = kind and soft('XADD', stream, '*', unpack(entry))
  FILLED[stream] = id
  return id
end

-- Acknowledges and deletes entries, as many in one call as Lua can pass. Neither command can run out of memory, so what
-- fails here is a stream that became something else, and that must not undo what was settled.
local function ack_and_delete(stream, entries)
  for from = 1, #entries, 1000 do
    local to = math.min(from + 999, #entries)
    redis.pcall('XACK', stream, 'agents', unpack(entries, from, to))
    redis.pcall('XDEL', stream, unpack(entries, from, to))
  end
end

-- The optional fields of an entry, in their order on the wire; anything else a record carries as `header.<name>`.
local WIRE = {'capability', 'deadline', 'run', 'step', 'correlation', 'causation', 'hops', 'via', 'traceparent', 'by',
  'refused', 'first_attempt_at', 'key', 'cost'}

-- The most words of an entry that somebody added by hand: fields and values.
local WIDEST = 2000
-- About so many bytes travel in one reply; an entry that has more never does, and becomes a dead letter.
local BUDGET = 8388608

-- The id of the entry with the fields `f`: what it says, or one made of `word` and its place. `~` and `/` are in ids
-- that the mesh made: somebody who adds an entry by hand may not give one (see `unmade`).
local function identity(f, entry, word)
  local id = f.id
  if id and #id <= 128 and string.find(id, '^[%w_.:~/%-]+$') then return id end
  return word .. '~' .. entry
end

-- The id under which the record of the entry is made: one that only the mesh makes has its record, or is nobody's.
local function unmade(id, entry, word)
  return string.find(id, '[~/]') and word .. '~' .. entry or id
end

-- `a` xor `b`, below 2^32. A server has it; the interpreter of fakeredis has not.
local function xor(a, b)
  if bit then return bit.bxor(a, b) % 4294967296 end
  local sum, place = 0, 1
  while a > 0 or b > 0 do
    if a % 2 ~= b % 2 then sum = sum + place end
    a, b, place = math.floor(a / 2), math.floor(b / 2), 2 * place
  end
  return sum
end

-- The shard of this mesh of `shards` to which an id belongs that an entry added by hand names, where that is another
-- one than this one; as keys.Keys.shard_of says: the CRC-32 of all before the first colon.
local function elsewhere(id, shards)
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

-- The error of an entry that names such an id; it becomes a dead letter with an id of its own place, so that it can
-- be replayed.
local function misplaced(id, home, own)
  return 'its id ' .. id .. ' belongs to shard ' .. text(home) .. ', and it was added to ' .. TAG ..
    ': add it there, or enqueue it by a ' ..
    'client; replayed from here it has the id ' .. own
end

-- Makes the record of an entry that came by a bare XADD; its unknown fields become headers. It cannot be a step of a
-- run: that is made by its run.
local function adopt(id, f, capability, entry, now)
  f.run, f.step = nil, nil
  local key = TAG .. 'task:' .. id
  redis.call('HSET', key, 'state', 'queued', 'capability', capability, 'payload', f.payload or '{}', 'enqueued_at',
    f.at or iso(now),
    'entry', entry)
  local known = {id = true, payload = true, attempt = true, at = true, capability = true, type = true, reply_to = true}
  for _, name in ipairs(WIRE) do
    if f[name] and not known[name] then redis.call('HSET', key, name, f[name]) end
    known[name] = true
  end
  for name, value in pairs(f) do
    if not known[name] then redis.call('HSET', key, 'header.' .. name, value) end
  end
end

-- For how many ms nothing was heard of the entry from its agent.
local function silence(stream, entry)
  local p = redis.pcall('XPENDING', stream, 'agents', entry, entry, 1)
  return not p.err and p[1] and p[1][3] or 0
end

-- Puts a message into the mail of `agent` in this shard; further arguments are fields and values of the entry. The mail
-- of an agent that is gone is drained by the next sweep.
local function post_mail(agent, kind, id, payload, now, ...)
  local stream = TAG .. 'mail:' .. agent
  if redis.call('EXISTS', stream) == 0 then create_stream(stream, nil, agent, now) end
  soft('XADD', stream, '*', 'id', id, 'type', kind, 'payload', payload, 'at', iso(now), ...)
end
