-- Estimates the memory of records from their contents, because the ACL roles and some hosted servers lack MEMORY USAGE.
-- `entry` is the server's overhead for each entry of a hash table. `ops/bench/run sizing` checks the estimates.
-- Uses newest_entries, journal, hash_encoding

-- The bytes that this call has read for its estimates.
local measured_bytes = 0

-- Rounds up to a size class of jemalloc, which has four classes per doubling.
local function allocated(bytes)
  local step = math.max(16, 2 ^ (math.floor(math.log(bytes) / math.log(2)) - 2))
  return math.ceil(bytes / step) * step
end

-- A key has an entry in the table of keys, and one in the table of expiry times.
local function key_bytes(key, entry) return allocated(#key + 4) + 8 + 2 * entry end

local function sorted_member_bytes(length, entry) return allocated(length + 4) + 48 + entry end

-- Returns the bytes of the large value that `json` refers to, if Redis stores its pieces.
local function large_value_bytes(json)
  local at = string.find(json, 'upgrade streammesh to read it":"', 1, true)
  local id = at and string.match(json, '^[^"]+":"(%x+) ', at)
  local key = id and TAG .. 'large:~' .. id .. ':pieces'
  local pieces = key and see('HLEN', key) or 0
  if pieces == 0 then return 0 end
  local last = #(see('HGET', key, text(pieces - 1)) or '')
  measured_bytes = measured_bytes + last
  return (pieces - 1) * 262144 + allocated(last + 9)
end

-- Returns the bytes and the fields of a task's or run's hash, with its index entries, or nil if it does not exist.
local function record_bytes(kind, id, entry)
  local key = TAG .. kind .. ':' .. id
  local flat = see('HGETALL', key) or {}
  if #flat == 0 then return nil end
  local packed, spread, headers, extra = 7, 64, 0, key_bytes(key, entry)
  for n = 1, #flat, 2 do
    local name, value = flat[n], flat[n + 1]
    packed = packed + #name + #value + 5
    spread = spread + entry + allocated(#name + 2) + allocated(#value + 4)
    if string.sub(name, 1, 7) == 'header.' then headers = headers + 1 end
    -- A run's journal refers to the same values.
    if kind == 'task' then extra = extra + large_value_bytes(value) end
  end
  measured_bytes = measured_bytes + packed
  if kind == 'run' or headers > 0 then
    extra = extra + sorted_member_bytes(#id + 36 + 17 * headers, entry) + sorted_member_bytes(#id, entry) +
      headers * sorted_member_bytes(#id + 42, entry) + (kind == 'run' and sorted_member_bytes(#id + 25, entry) or 0)
  end
  return (is_listpack(key, flat) and allocated(packed) or spread) + extra, fields(flat)
end

-- A long journal is estimated from its first and last records and 30 others.
local function journal_bytes(id, entry)
  local key = TAG .. 'journal:' .. id
  local length = see('LLEN', key) or 0
  local inline, outside, step = 7, 0, math.max(1, (length - 2) / 30)
  local function add(index, weight)
    local record = see('LRANGE', key, text(index), text(index))[1]
    local _, size = large_of(record)
    measured_bytes = measured_bytes + #record + 200
    inline = inline + weight * (#record + 4)
    outside = outside + weight * (size and allocated(tonumber(size) + 9) + entry or large_value_bytes(record))
  end
  if length == 0 then return 0 end
  add(0, 1)
  if length > 1 then add(length - 1, 1) end
  -- Irregular gaps, because commands and their results alternate.
  for n = 0, math.min(30, length - 2) - 1 do
    add(1 + math.floor((n + (step > 1 and n * 0.6180339887 % 1 or 0)) * step), step)
  end
  return key_bytes(key, entry) + 64 + (inline < 8192 and allocated(inline) or inline * 1.08) + outside
end

-- Returns the bytes of a stream entry. Entries share their field names.
local function stream_entry_bytes(flat)
  local bytes = 16
  for n = 2, #flat, 2 do bytes = bytes + #flat[n] + 3 end
  measured_bytes = measured_bytes + bytes
  return bytes * 1.1
end

-- Returns the bytes of the chunks that a task or 'run <id>' has streamed.
local function chunks_bytes(id, entry)
  local key = TAG .. 'chunks:' .. id
  local length = see('XLEN', key) or 0
  if length == 0 then return 0 end
  local newest, bytes = see('XREVRANGE', key, '+', '-', 'COUNT', 4), 0
  for _, item in ipairs(newest) do bytes = bytes + stream_entry_bytes(item[2]) end
  -- Redis reserves 4 KiB for a stream's last node.
  return key_bytes(key, entry) + 4400 + bytes * math.max(0, length / #newest - 2048 / bytes)
end
