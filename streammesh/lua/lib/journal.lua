-- The journal of a run, and how a run learns that something happened.
-- Uses streams, list_updates

-- The stream of a workflow, in the version that a run was started with.
local function runs_of(workflow, version)
  return TAG .. 'runs:' .. workflow .. ((version or '1') ~= '1' and '@' .. version or '')
end

-- Wakes the run `id`: its one wake-up entry is added, its head is queued. Where the stream cannot take it, the run is
-- parked, and woken again by `due`, until it can. `from` is the state in which it waited, if it did.
local function wake(id, workflow, version, now, from)
  local stream = runs_of(workflow or '', version)
  if stream_kind(stream) == 'none' then
    redis.call('XGROUP', 'CREATE', stream, 'agents', '0', 'MKSTREAM')
    soft('SADD', TAG .. 'workflows', string.sub(stream, #TAG + 6))
  end
  local entry = soft('XADD', stream, '*', 'id', id, 'at', iso(now))
  if entry then
    FILLED[stream] = entry
    redis.call('HSET', TAG .. 'run:' .. id, 'state', 'queued', 'entry', entry)
    if from then count_run(id, stream, from, 'queued', now) end
  else
    redis.call('HSET', TAG .. 'run:' .. id, 'state', 'parked')
    count_run(id, stream, from, 'parked', now)
    soft('ZADD', TAG .. 'due', text(now + 1000), 'wake ' .. id)
  end
end

-- A word for the life of a run that begins now: all that it makes has it in its id, so that another life under the same
-- id never meets what this one left. `former` is the life before, if it is known. Milliseconds since 1970 in
-- base 36: a run with a short retention may be gone, and begin again, within a second.
local function life_of(former, now)
  local n, word = math.floor(now), ''
  local before = former and tonumber(former, 36)
  if before and n <= before then n = before + 1 end
  repeat
    local digit = n % 36
    word = string.sub('0123456789abcdefghijklmnopqrstuvwxyz', digit + 1, digit + 1) .. word
    n = math.floor(n / 36)
  until n == 0
  return word
end

-- A record longer than this is kept beside the journal, which is for people too: there a short one says where and how
-- long.
local LARGE = 16384

-- Appends a record to the journal of the run `id`; returns how many there are, or nothing where it cannot be kept.
local function append_journal(id, record)
  local journal = TAG .. 'journal:' .. id
  if #record > LARGE then
    local place = soft('LLEN', journal)
    if not place then return nil end
    place = text(place)
    if not soft('HSET', TAG .. 'large:' .. id, place, record) then return nil end
    -- Before the value stand its kind, its command and its name.
    local said = #record
    for _, name in ipairs({'result', 'payload', 'input', 'error'}) do
      local at = string.find(record, ',"' .. name .. '":', 1, true)
      if at and at < said then said = at end
    end
    record = string.sub(record, 1, math.min(said, 400) - 1) .. ',"large":' .. place .. ',"bytes":' .. text(#record) ..
      '}'
  end
  return soft('RPUSH', journal, record)
end

-- Place and bytes of the large record that `record` stands for; nothing where it is whole.
local function large_of(record)
  local at = string.find(record, ',"large":', -48, true)
  if at then return string.match(record, ',"large":(%d+),"bytes":(%d+)}$', at) end
end

-- Records of that journal, whole, from the place `from` to `to`.
local function read_journal(id, from, to)
  local found = soft('LRANGE', TAG .. 'journal:' .. id, from, to)
  if not found then return nil end
  for i, record in ipairs(found) do
    local place = large_of(record)
    if place then found[i] = soft('HGET', TAG .. 'large:' .. id, place) or record end
  end
  return found
end

-- The journal of the run `id`, whole, where it is short; else how many records it has: whoever wants them reads them in
-- pages.
local function carried(id)
  local journal = TAG .. 'journal:' .. id
  local length, records, bytes = soft('LLEN', journal), {}, 0
  if not length then return nil end
  if length > 500 then return length end
  for from = 0, length - 1, 256 do
    for _, record in ipairs(redis.call('LRANGE', journal, from, from + 255)) do
      local place, size = large_of(record)
      bytes = bytes + (size and tonumber(size) or #record)
      if bytes > BUDGET / 32 then return length end
      records[#records + 1] = place and soft('HGET', TAG .. 'large:' .. id, place) or record
    end
  end
  return records, bytes
end

-- A nudge for the agent that executes the run `id`: `word` says how many records its journal has now, and `record` is
-- the last one: its size, where it is long. It may be lost: parking is refused while something is unread.
local function nudge(client, id, word, record)
  if record and #record <= 4096 then
    tell_client(client, 'run ' .. id, 'nudge ' .. word, 'value', record)
  else
    tell_client(client, 'run ' .. id, 'nudge ' .. word .. (record and ' ' .. #record or ''))
  end
end

-- Writes into the journal of the run `id` that something happened, and sees to it that somebody reads it. `path` names
-- the open command that it answers ('' for signals and cancellations): a command that is not open has been answered
-- before, or is no longer wanted, and nothing changes. `target`: what has to be open there; after a run
-- began anew the path may be another command's.
-- Returns 'told', 'woken', 'closed' or 'duplicate'; after the first two also what was open there.
local function tell_run(id, path, record, now, target)
  local key = TAG .. 'run:' .. id
  local r = soft('HMGET', key, 'state', 'capability', 'version', 'client', 'open ' .. path, 'begins')
  local state = r and r[1]
  if not state or state == 'succeeded' or state == 'failed' or state == 'cancelled' then return 'closed' end
  if target and r[5] ~= target or path ~= '' and not r[5] then return 'duplicate' end
  local count = append_journal(id, record)
  -- The command stays open: it is not answered.
  if not count then return 'closed' end
  if path ~= '' then redis.call('HDEL', key, 'open ' .. path) end
  if state == 'parked' then
    if r[6] then
      -- It was started for later.
      if (finite(r[6]) or 0) > now then return 'told', r[5] end
      redis.call('HDEL', key, 'begins')
      soft('ZREM', TAG .. 'due', 'wake ' .. id)
    end
    wake(id, r[2], r[3], now, 'parked')
    return 'woken', r[5]
  end
  if state == 'running' and r[4] then nudge(r[4], id, count, record) end
  return 'told', r[5]
end

-- Tells the run `id` that the timer at `path` has fired; returns what `tell_run` does.
local function tell_timer(id, path, now)
  return tell_run(id, path, '{"what":"fired","of":"' .. path .. '","at":"' .. iso(now) .. '"}', now)
end

-- Tells the run `id` of its timers whose time has passed, the earliest first. No agent has lived to do that where some
-- are more than a second late: what comes now comes after them.
local function tell_late_timers(id, now)
  local due = TAG .. 'due'
  if #(soft('ZRANGE', due, '-inf', text(now - 1000), 'BYSCORE', 'LIMIT', 0, 1) or {}) == 0 then return end
  local late = {}
  for name, what in pairs(fields(redis.call('HGETALL', TAG .. 'run:' .. id))) do
    local path = string.match(name, '^open (.+)$')
    if path and string.sub(what, 1, 6) == 'timer ' then
      local at = finite(redis.call('ZSCORE', due, 'run ' .. id .. ' ' .. path))
      if at and at <= now then late[#late + 1] = {at, path} end
    end
  end
  table.sort(late, function(a, b) return a[1] < b[1] end)
  for _, timer in ipairs(late) do
    tell_timer(id, timer[2], now)
    redis.call('ZREM', due, 'run ' .. id .. ' ' .. timer[2])
  end
end

-- The record of a command's outcome in a run's journal; `value` is JSON for 'succeeded' and text else.
local function outcome(path, state, value, at)
  if state == 'succeeded' then
    return '{"what":"done","of":"' .. path .. '","result":' .. value .. ',"at":"' .. at .. '"}'
  end
  return '{"what":"failed","of":"' .. path .. '","state":"' .. state .. '","error":' .. cjson.encode(value) ..
    ',"at":"' .. at .. '"}'
end
