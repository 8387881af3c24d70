-- Put before every script: the keys of the shard, time, text, events and replies.
-- KEYS[1] is always a shard's prefix, such as `{mesh}:`; every key that a script makes from it is in the same slot.
-- Numbers that go out as text are written by `text`, because the interpreters of the servers differ in how they print
-- large ones.

local TAG = KEYS[1]

-- Where a script calls with pcall it expects a key of another type, or a stream that is gone. A right that the user
-- lacks is neither: the call is made again, so that its error ends the script.
local try = redis.pcall
local redis = {call = redis.call, error_reply = redis.error_reply, status_reply = redis.status_reply,
  -- The interpreter of fakeredis has none; in a mesh in memory any number of the text will do.
  sha1hex = redis.sha1hex or function(said)
    local sum = 0
    for i = 1, #said do sum = (sum * 31 + string.byte(said, i)) % 4294967296 end
    return string.rep(string.format('%08x', sum), 5)
  end}

-- Returns the error that the call with these arguments brought; ends the script with it where the user lacks a right.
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

-- The server's clock in ms: the only clock of the mesh.
local function clock()
  local t = redis.call('TIME')
  return t[1] * 1000 + math.floor(t[2] / 1000)
end

-- The last time that was made text, and that text: most calls ask for one time again and again.
local iso_ms, iso_text

-- ms since 1970 as ISO-8601 UTC. Days to civil date after Howard Hinnant, "chrono-compatible low-level date
-- algorithms".
local function iso(ms)
  if ms == iso_ms then return iso_text end
  local s = math.floor(ms / 1000)
  local z = math.floor(s / 86400) + 719468
  local era = math.floor(z / 146097)
  local doe = z - era * 146097
  local yoe = math.floor((doe - math.floor(doe / 1460) + math.floor(doe / 36524) - math.floor(doe / 146096)) / 365)
  local doy = doe - (365 * yoe + math.floor(yoe / 4) - math.floor(yoe / 100))
  local mp = math.floor((5 * doy + 2) / 153)
  local month = mp < 10 and mp + 3 or mp - 9
  local year = yoe + era * 400 + (month <= 2 and 1 or 0)
  local r = s % 86400
  iso_text = string.format('%04d-%02d-%02dT%02d:%02d:%02d.%03dZ', year, month, doy - math.floor((153 * mp + 2) / 5) + 1,
    math.floor(r / 3600), math.floor(r % 3600 / 60), r % 60, ms % 1000)
  iso_ms = ms
  return iso_text
end

-- A number that somebody wrote, or nothing: neither text, nor `inf`, `nan`, or what no clock or counter comes to.
local function finite(said)
  local number = tonumber(said)
  return number and number > -1e15 and number < 1e15 and number or nil
end

-- A flat list of fields and values as a table.
local function fields(flat)
  local t = {}
  for i = 1, #flat, 2 do t[flat[i]] = flat[i + 1] end
  return t
end

-- One line of the audit tail. It cannot fail: what happened has happened, also where the tail cannot take it.
local function event(kind, ...)
  redis.pcall('XADD', TAG .. 'events', 'MAXLEN', '~', '10000', '*', 'type', kind, ...)
end

-- A write that must not undo what the script has done, or hold up what comes behind it. Where the key is not what it
-- should be (another type, a stream whose ids are used up), the events say which, and nothing is returned.
local function soft(command, key, ...)
  local got = try(command, key, ...)
  if type(got) ~= 'table' or not got.err then return got end
  got = check_permissions(got, command, key, ...)
  event('key.unusable', 'key', key, 'command', command, 'msg', tostring(got.err))
  return nil
end

-- The client whose replies this call has last given a new time to live.
local kept_for

-- Adds to the replies of `client` that `id` is in `state`; further arguments are fields and values. It is a hint, which
-- lives for ten minutes.
local function tell_client(client, id, state, ...)
  local stream = TAG .. 'replies:' .. client
  soft('XADD', stream, 'MAXLEN', '~', '10000', '*', 'id', id, 'state', state, ...)
  if client ~= kept_for then redis.call('PEXPIRE', stream, '600000') end
  kept_for = client
end

-- The refusal, where one of these keys holds another type than it should: word and type of each.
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
