#!lua flags=allow-oom
-- Scans one page of `due` and corrects times that were set while the clock was ahead. No item may be due further from
-- now than its full delay. Deadlines and absolute times (`at=`) have no delay and are left unchanged.
-- KEYS 1 prefix of the shard
-- ARGV 1 cursor ('0' to start)  2 approximate page size
-- Returns {next cursor ('0' at the end), number corrected, schedules whose times the caller must recompute...}
-- Called by scheduling.timers.Timers.check
local type_error = check_types('due', 'zset')
if type_error then return type_error end
local now = clock()
local due = TAG .. 'due'

local function read_fields(key, ...)
  local got = redis.pcall('HMGET', key, ...)
  return got.err and {} or got
end

-- Returns a member's delay in ms, the key and field that also store its due time, and that field's format string.
local function delay_of(member)
  local id = string.match(member, '^task:(.+)$')
  if id then return read_fields(TAG .. 'task:' .. id, 'delay')[1], TAG .. 'task:' .. id, 'due', '%s' end
  local run, path = string.match(member, '^run (%S+) (%S+)$')
  if run then
    -- A timer, or a question with a timeout.
    local key, field = TAG .. 'run:' .. run, 'open ' .. path
    local kind, delay, rest = string.match(read_fields(key, field)[1] or '', '^(%a+) %d+ (%d+)(.*)$')
    return delay, key, field, kind and kind .. ' %s ' .. delay .. string.gsub(rest, '%%', '%%%%')
  end
  local kind, name = string.match(member, '^(%a+) (.+)$')
  if kind == 'wake' then
    local later = read_fields(TAG .. 'run:' .. name, 'begins', 'delay')
    if not later[1] then return '1000' end
    return later[2], TAG .. 'run:' .. name, 'begins', '%s'
  end
  if kind == 'vote' then
    return read_fields(TAG .. 'vote:' .. name, 'lasts')[1], TAG .. 'vote:' .. name, 'deadline', '%s'
  end
  if kind == 'auction' then
    local auction = read_fields(TAG .. 'auction:' .. name, 'state', 'window', 'confirm')
    return auction[1] == 'open' and auction[2] or auction[3], TAG .. 'auction:' .. name, 'due', '%s'
  end
end

local page = redis.call('ZSCAN', due, ARGV[1], 'COUNT', ARGV[2])
local corrected, schedules = 0, {}
for i = 1, #page[2], 2 do
  local member, due_at = page[2][i], finite(page[2][i + 1])
  local delay, key, field, template = delay_of(member)
  delay = finite(delay)
  -- Allow two seconds, because due_fire defers a vote or auction by that much while an agent handles it.
  if due_at and delay and due_at > now + delay + 2000 then
    local at = text(now + delay)
    redis.call('ZADD', due, at, member)
    if key then redis.call('HSET', key, field, string.format(template, at)) end
    corrected = corrected + 1
  end
  schedules[#schedules + 1] = string.match(member, '^schedule (.+)$')
end
if page[1] == '0' then soft('HDEL', TAG .. 'sweep', 'leap') end
return {page[1], corrected, unpack(schedules)}
