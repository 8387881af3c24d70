-- Linked before every script: the shard prefix, time, number formatting, events and client notifications.
-- KEYS[1] is always a shard prefix, such as `{mesh}:`, so every key derived from it is in the same hash slot.
-- Format numbers with `text`, because servers differ in how they print large numbers.

local TAG = KEYS[1]

-- Scripts use pcall to tolerate a wrong key type or a missing stream, but a permission error must abort the script.
-- `redis.pcall` is therefore wrapped below, and `try` is the raw version.
local try = redis.pcall
local redis = {call = redis.call, error_reply = redis.error_reply, status_reply = redis.status_reply,
  -- fakeredis has no SHA-1. Any hash will do for an in-memory mesh.
  sha1hex = redis.sha1hex or function(value)
    local sum = 0
    for i = 1, #value do sum = (sum * 31 + string.byte(value, i)) % 4294967296 end
    return string.rep(string.format('%08x', sum), 5)
  end}

-- Returns the error reply `got`. For a permission error, repeats the call unprotected, which aborts the script.
local function check_permissions(got, ...)
  local err = tostring(got.err)
  return (string.find(err, 'NOPERM', 1, true) or string.find(err, 'user executing the script', 1, true)
    or string.find(err, 'ACL failure', 1, true)) and redis.call(...) or got
end

function redis.pcall(...)
  local got = try(...)
  return type(got) == 'table' and got.err and check_permissions(got, ...) or got
end

local function text(number) return string.format('%.0f', number) end

-- Returns the Redis time in ms, which is the mesh's only clock.
local function clock()
  local t = redis.call('TIME')
  return t[1] * 1000 + math.floor(t[2] / 1000)
end

-- Caches the last result of `iso`, because most scripts format the same time repeatedly.
local iso_ms, iso_text

-- Formats epoch ms as ISO 8601 in UTC. The days-to-date conversion follows Howard Hinnant, "chrono-compatible low-level
-- date algorithms".
local function iso(ms)
  if ms == iso_ms then return iso_text end
  local floor = math.floor
  local s = floor(ms / 1000)
  local z = floor(s / 86400) + 719468
  local era = floor(z / 146097)
  local doe = z - era * 146097
  local yoe = floor((doe - floor(doe / 1460) + floor(doe / 36524) - floor(doe / 146096)) / 365)
  local doy = doe - (365 * yoe + floor(yoe / 4) - floor(yoe / 100))
  local mp = floor((5 * doy + 2) / 153)
  local month = mp < 10 and mp + 3 or mp - 9
  local year = yoe + era * 400 + (month <= 2 and 1 or 0)
  local r = s % 86400
  iso_text = string.format('%04d-%02d-%02dT%02d:%02d:%02d.%03dZ', year, month, doy - floor((153 * mp + 2) / 5) + 1,
    floor(r / 3600), floor(r % 3600 / 60), r % 60, ms % 1000)
  iso_ms = ms
  return iso_text
end

-- Parses a stored number. Returns nil for non-numbers, `inf`, `nan` and values too large for a clock or counter.
local function finite(value)
  local number = tonumber(value)
  return number and number > -1e15 and number < 1e15 and number or nil
end

-- Converts a flat list of fields and values to a table.
local function fields(flat)
  local t = {}
  for i = 1, #flat, 2 do t[flat[i]] = flat[i + 1] end
  return t
end

local function split_words(value)
  local list = {}
  for word in string.gmatch(value or '', '%S+') do list[#list + 1] = word end
  return list
end

-- Returns a record's key. `id` is 'run <id>', 'auction <id>', 'vote <id>', 'update <id>' or a plain task ID.
local function key_of(id)
  local kind, rest = string.match(id, '^(%l+) (.*)')
  if kind == 'run' or kind == 'auction' or kind == 'update' or kind == 'vote' then return TAG .. kind .. ':' .. rest end
  return TAG .. 'task:' .. id
end

-- Appends to the event stream. Write errors are ignored, because the state change has already happened.
local function event(kind, ...)
  redis.pcall('XADD', TAG .. 'events', 'MAXLEN', '~', '10000', '*', 'type', kind, ...)
end

-- Runs a command whose failure must not abort the script. If the key has the wrong type, or a stream has run out of
-- IDs, emits a `key.unusable` event and returns nil.
local function soft(command, key, ...)
  local got = try(command, key, ...)
  if type(got) ~= 'table' or not got.err then return got end
  got = check_permissions(got, command, key, ...)
  event('key.unusable', 'key', key, 'command', command, 'msg', tostring(got.err))
  return nil
end

-- The client whose reply stream last had its TTL renewed in this call.
local last_notified

-- Notifies `client` that `id` is in `state`. Further arguments are fields and values. The notification is only a hint,
-- and expires after ten minutes.
local function tell_client(client, id, state, ...)
  local stream = TAG .. 'replies:' .. client
  soft('XADD', stream, 'MAXLEN', '~', '10000', '*', 'id', id, 'state', state, ...)
  if client ~= last_notified then redis.call('PEXPIRE', stream, '600000') end
  last_notified = client
end

-- Returns the ID of the last entry in a client's reply stream. See store/reply_waits.py.
local function reply_position(stream)
  local last = redis.pcall('XREVRANGE', stream, '+', '-', 'COUNT', 1)[1]
  return last and last[1] or '0-0'
end

-- Takes pairs of key suffix and expected type. Returns an error reply for the first mismatch, otherwise nil.
local function check_types(...)
  local list = {...}
  for i = 1, #list, 2 do
    local kind = redis.call('TYPE', TAG .. list[i])
    kind = kind.ok or kind
    if kind ~= 'none' and kind ~= list[i + 1] then
      return redis.error_reply('WRONGTYPE ' .. TAG .. list[i] .. ' is not a ' .. list[i + 1])
    end
  end
end
