#!lua flags=allow-oom
-- Looks through what is due, page by page. Nothing waits longer from now on than it was to wait in all: else it
-- was set by a clock that was ahead, and is set anew. A deadline, and a time that somebody named (`at=`), have
-- no such span, and stay.
-- KEYS 1 prefix of the shard
-- ARGV 1 cursor ('0' to begin)  2 about how many to look at
-- Returns {the next cursor ('0' at the end), how many were set anew, schedules, whose times the caller reckons …}
-- Called by scheduling.timers.Timers.check
local wrong = check_types('due', 'zset')
if wrong then return wrong end
local now = clock()
local due = TAG .. 'due'

local function ask(key, ...)
  local got = redis.pcall('HMGET', key, ...)
  return got.err and {} or got
end

-- The ms that a member was to wait; the key and the field that say until when as well; and how that field says it.
local function span(member)
  local id = string.match(member, '^task:(.+)$')
  if id then return ask(TAG .. 'task:' .. id, 'delay')[1], TAG .. 'task:' .. id, 'due', '%s' end
  local run, path = string.match(member, '^run (%S+) (%S+)$')
  if run then
    -- A timer, or a question that is not open for ever.
    local key, field = TAG .. 'run:' .. run, 'open ' .. path
    local kind, delay, rest = string.match(ask(key, field)[1] or '', '^(%a+) %d+ (%d+)(.*)$')
    return delay, key, field, kind and kind .. ' %s ' .. delay .. string.gsub(rest, '%%', '%%%%')
  end
  local kind, name = string.match(member, '^(%a+) (.+)$')
  if kind == 'wake' then
    local later = ask(TAG .. 'run:' .. name, 'begins', 'delay')
    if not later[1] then return '1000' end
    return later[2], TAG .. 'run:' .. name, 'begins', '%s'
  end
  if kind == 'vote' then return ask(TAG .. 'vote:' .. name, 'lasts')[1], TAG .. 'vote:' .. name, 'deadline', '%s' end
  if kind == 'auction' then
    local a = ask(TAG .. 'auction:' .. name, 'state', 'window', 'confirm')
    return a[1] == 'open' and a[2] or a[3], TAG .. 'auction:' .. name, 'due', '%s'
  end
end

local page = redis.call('ZSCAN', due, ARGV[1], 'COUNT', ARGV[2])
local anew, schedules = 0, {}
for i = 1, #page[2], 2 do
  local member, set = page[2][i], finite(page[2][i + 1])
  local delay, key, field, form = span(member)
  delay = finite(delay)
  -- Two seconds are no leap: by so much the next look at a vote or an auction is put off while somebody acts on it.
  if set and delay and set > now + delay + 2000 then
    local at = text(now + delay)
    redis.call('ZADD', due, at, member)
    if key then redis.call('HSET', key, field, string.format(form, at)) end
    anew = anew + 1
  end
  schedules[#schedules + 1] = string.match(member, '^schedule (.+)$')
end
if page[1] == '0' then soft('HDEL', TAG .. 'sweep', 'leap') end
return {page[1], anew, unpack(schedules)}
