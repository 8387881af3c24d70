-- Run journals, wake-ups and notifications.
-- Uses large_values, streams, list_updates, late_outcomes, held_timeouts

-- Returns the key of the wake-up stream for a workflow version.
local function runs_of(workflow, version)
  return TAG .. 'runs:' .. workflow .. ((version or '1') ~= '1' and '@' .. version or '')
end

-- Queues a run by adding its single wake-up entry. If the stream cannot be written, parks the run and retries through
-- `due`. `from` is the state in which the run waited, if any.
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

-- Returns a token for a new life of a run. Everything that the run creates has the token in its ID, so another run with
-- the same ID never finds leftovers. Every release derives idempotency keys and random values from the token.
-- With a `cause`, it is a digest of nine characters that starts with a letter, so a run that Redis has lost gets the
-- same token again. Release 0.4 cannot read a longer token. The digest must never change.
-- Otherwise it is the epoch time in ms, in base 36, and is greater than a `former` token of that kind. Seconds would
-- not do: a run with a short retention can expire and restart within one second.
local function life_of(former, now, cause)
  local n, token = math.floor(now), ''
  local before = former and tonumber(former, 36)
  if cause then
    n = 10 * 36 ^ 8 + tonumber(string.sub(redis.sha1hex(cause), 1, 12), 16) % (25 * 36 ^ 8)
  elseif before and n <= before and before < 10 * 36 ^ 8 then
    n = before + 1
  end
  repeat
    local digit = n % 36
    token = string.sub('0123456789abcdefghijklmnopqrstuvwxyz', digit + 1, digit + 1) .. token
    n = math.floor(n / 36)
  until n == 0
  return token
end

-- Longer records are stored in a separate hash, to keep the journal readable. A stub gives their index and size.
local LARGE_RECORD_BYTES = 16384

-- Appends a record to a run's journal. Returns the new length, or nil if the write failed.
local function append_journal(id, record)
  local journal = TAG .. 'journal:' .. id
  if #record > 200 then hold_for_run(id, record) end
  if #record > LARGE_RECORD_BYTES then
    local index = soft('LLEN', journal)
    if not index then return nil end
    index = text(index)
    if not soft('HSET', TAG .. 'large:' .. id, index, record) then return nil end
    -- The stub keeps the record's kind, command and name, which precede the value.
    local value_at = #record
    for _, name in ipairs({'result', 'payload', 'input', 'error'}) do
      local at = string.find(record, ',"' .. name .. '":', 1, true)
      if at and at < value_at then value_at = at end
    end
    record = string.sub(record, 1, math.min(value_at, 400) - 1) ..
      ',"large":' .. index .. ',"bytes":' .. text(#record) .. '}'
  end
  return soft('RPUSH', journal, record)
end

-- Returns the index and size of the large record if `record` is a stub, otherwise nil.
local function large_of(record)
  local at = string.find(record, ',"large":', -48, true)
  if at then return string.match(record, ',"large":(%d+),"bytes":(%d+)}$', at) end
end

-- Returns the journal records from index `from` to `to`, with stubs resolved.
local function read_journal(id, from, to)
  local found = soft('LRANGE', TAG .. 'journal:' .. id, from, to)
  if not found then return nil end
  for i, record in ipairs(found) do
    local index = large_of(record)
    if index then found[i] = soft('HGET', TAG .. 'large:' .. id, index) or record end
  end
  return found
end

-- Returns a short journal in full, with its size in bytes. For a long journal, returns only its length, and the caller
-- reads it in pages.
local function inline_journal(id)
  local journal = TAG .. 'journal:' .. id
  local length, records, bytes = soft('LLEN', journal), {}, 0
  if not length then return nil end
  if length > 500 then return length end
  for from = 0, length - 1, 256 do
    for _, record in ipairs(redis.call('LRANGE', journal, from, from + 255)) do
      local index, size = large_of(record)
      bytes = bytes + (size and tonumber(size) or #record)
      if bytes > BUDGET / 32 then return length end
      records[#records + 1] = index and soft('HGET', TAG .. 'large:' .. id, index) or record
    end
  end
  return records, bytes
end

-- Notifies the agent that executes a run. `status` is the journal's new length, 'pause' or 'ended:<entry>'. `record`
-- is the last record, and only its size is sent if it is long. A lost notification is harmless: a run cannot park with
-- unread records.
local function nudge(client, id, status, record)
  if record and #record <= 4096 then
    tell_client(client, 'run ' .. id, 'nudge ' .. status, 'value', record)
  else
    tell_client(client, 'run ' .. id, 'nudge ' .. status .. (record and ' ' .. #record or ''))
  end
end

-- Appends `record` to a run's journal, and wakes or notifies the run. `path` is the open command that the record
-- answers, or '' for signals and cancellations. If that command is no longer open, the run is not told. If `target` is
-- given, the command must match it, because a restarted run may reuse the path for another command.
-- Returns 'told', 'woken', 'closed' or 'duplicate'. The first two also return the command's target.
-- If the agent `caller` executes the run, the script must notify it in its reply: the journal's length comes third.
local function tell_run(id, path, record, now, target, caller)
  local key = TAG .. 'run:' .. id
  local run = soft('HMGET', key, 'state', 'capability', 'version', 'client', 'open ' .. path, 'begins', 'agent',
    'paused', 'waits_for', 'held')
  local state = run and run[1]
  if not state or state == 'succeeded' then return 'closed' end
  local closed = state == 'failed' or state == 'cancelled'
  if closed or target and run[5] ~= target or path ~= '' and not run[5] then
    if target then keep_late_outcome(id, path, target, record) end
    return closed and 'closed' or 'duplicate'
  end
  if run[10] and run[5] and not string.find(run[5], '^timer ') and fire_held_timeouts(id, run[10], path, now) then
    return tell_run(id, path, record, now, target)
  end
  local count = append_journal(id, record)
  -- The write failed, so the command stays open.
  if not count then return 'closed' end
  if path ~= '' then redis.call('HDEL', key, 'open ' .. path) end
  -- A run that waits for a limit reads the record when its turn comes.
  if state == 'parked' and not run[9] then
    if run[6] then
      -- The run has a delayed start.
      if (finite(run[6]) or 0) > now then return 'told', run[5] end
      redis.call('HDEL', key, 'begins')
      soft('ZREM', TAG .. 'due', 'wake ' .. id)
    end
    wake(id, run[2], run[3], now, 'parked')
    return 'woken', run[5]
  end
  -- A run that is stuck only because it waits for nothing can still handle its cancellation.
  if state == 'stuck' and string.find(redis.call('HGET', key, 'error') or '', '^nothing can wake') then
    redis.call('HDEL', key, 'error')
    wake(id, run[2], run[3], now, 'stuck')
    return 'woken', run[5]
  end
  if state == 'running' and run[4] then
    -- The record must not overtake the notification of a pause.
    if caller and run[7] == caller and not run[8] then return 'told', run[5], count end
    nudge(run[4], id, count, record)
  end
  return 'told', run[5]
end

-- Makes the agent that executes a run read the journal, because a reply with a notification may have been lost.
local function nudge_again(id)
  local run = soft('HMGET', TAG .. 'run:' .. id, 'state', 'client')
  if run and run[1] == 'running' and run[2] then nudge(run[2], id, soft('LLEN', TAG .. 'journal:' .. id) or 0) end
end

-- Records that the timer at `path` fired. Returns the result of `tell_run`.
local function tell_timer(id, path, now, at)
  return tell_run(id, path, '{"what":"fired","of":"' .. path .. '","at":"' .. (at or iso(now)) .. '"}', now)
end

-- Fires the held timeouts that the result of the command at `path` has missed. Returns whether there were any.
local function fire_held_timeouts(id, paths, path, now)
  local missed = take_enclosing_timeouts(id, paths, path, now)
  for _, timer in ipairs(missed) do
    tell_timer(id, timer, now)
    redis.call('ZREM', TAG .. 'due', 'run ' .. id .. ' ' .. timer)
  end
  return #missed > 0
end

-- Fires a run's overdue timers, earliest first, so that they precede the next record. This is only needed if a timer is
-- over a second late, which means that no agent was running, or that timers wait for an outbox. For a record from an
-- outbox, only the timers that were due by the time `written` fire, with the timestamp `stamp`.
local function tell_late_timers(id, now, written, stamp)
  local due = TAG .. 'due'
  if #(soft('ZRANGE', due, '-inf', text(now - 1000), 'BYSCORE', 'LIMIT', 0, 1) or {}) == 0 then return end
  local late = {}
  for name, what in pairs(fields(redis.call('HGETALL', TAG .. 'run:' .. id))) do
    local path = string.match(name, '^open (.+)$')
    if path and string.sub(what, 1, 6) == 'timer ' then
      local at = finite(redis.call('ZSCORE', due, 'run ' .. id .. ' ' .. path))
      if at and at <= (written or now) then late[#late + 1] = {at, path} end
    end
  end
  table.sort(late, function(a, b) return a[1] < b[1] end)
  for _, timer in ipairs(late) do
    tell_timer(id, timer[2], now, stamp)
    redis.call('ZREM', due, 'run ' .. id .. ' ' .. timer[2])
  end
end

-- Builds the journal record for a command's outcome. `value` is JSON for 'succeeded', otherwise an error message.
local function outcome(path, state, value, at)
  if state == 'succeeded' then
    return '{"what":"done","of":"' .. path .. '","result":' .. value .. ',"at":"' .. at .. '"}'
  end
  return '{"what":"failed","of":"' .. path .. '","state":"' .. state .. '","error":' .. cjson.encode(value) ..
    ',"at":"' .. at .. '"}'
end
