#!lua flags=allow-oom
-- Renews the lease on everything that an agent holds, and releases strays. A stray is an entry that is pending with the
-- agent but never reached it, because a reply was lost.
-- Uses streams, dead_letters, journal, tasks
-- KEYS 1 prefix of the shard  2.. streams that the agent reads
-- ARGV 1 agent  2 idle ms after which an unrenewed entry is a stray
--      3 number of held entries, then for each: index into KEYS, entry, ID ('' for a message), attempt
--      then the raw ID prefix of each stream from KEYS 2 on
--      then the epoch ms at which the agent listed its held entries. This call may have been delayed, and entries
--      delivered since then are not strays.
-- Returns {lost tasks as '<id> <attempt>', IDs to cancel, number of strays released}
-- Called by agent.liveness.heartbeat.Heartbeat._renewal
local agent = ARGV[1]
local now = clock()
local lost, cancel, strays = {}, {}, 0
local held, reported = {}, {}
local prefixes_at = 4 + 4 * tonumber(ARGV[3]) - 2
for n = 1, tonumber(ARGV[3]) do
  local i = 4 + (n - 1) * 4
  local s, entry, id = tonumber(ARGV[i]), ARGV[i + 1], ARGV[i + 2]
  reported[s .. ' ' .. entry] = true
  local owned
  if id == '' then
    local delivery = redis.pcall('XPENDING', KEYS[s], 'agents', entry, entry, 1)
    owned = not delivery.err and delivery[1] and delivery[1][2] == agent
  else
    local record = redis.pcall('HMGET', key_of(id), 'state', 'agent', 'attempt', 'cancel')
    owned = record[1] == 'running' and record[2] == agent and record[3] == ARGV[i + 3]
    if owned and record[4] then cancel[#cancel + 1] = id end
  end
  if owned then
    held[s] = held[s] or {}
    table.insert(held[s], entry)
  elseif id ~= '' then
    lost[#lost + 1] = id .. ' ' .. ARGV[i + 3]
  end
end
for s, entries in pairs(held) do
  for from = 1, #entries, 500 do
    local args = {}
    for i = from, math.min(from + 499, #entries) do args[#args + 1] = entries[i] end
    args[#args + 1] = 'JUSTID'
    -- Ignore a missing stream. The records determine ownership.
    redis.pcall('XCLAIM', KEYS[s], 'agents', agent, 0, unpack(args))
  end
end
-- After a group is recreated, a stray may be running on another agent, whose next renewal takes the entry back. Release
-- it only if that has not happened for ten leases.
local function release_stray(s, entry, idle)
  local got = redis.call('XRANGE', KEYS[s], entry, entry)
  local flat = got[1] and got[1][2]
  if flat then
    local values = fields(flat)
    local raw_prefix = ARGV[prefixes_at + s]
    local is_run = string.sub(raw_prefix, 1, 4) == 'run '
    local id = identity(values, entry, is_run and string.sub(raw_prefix, 5) or raw_prefix)
    local key = TAG .. (is_run and 'run:' or 'task:') .. id
    local record = values.type and {} or redis.pcall('HMGET', key, 'state', 'entry', 'agent')
    if record[1] == 'running' and record[2] == entry and record[3] ~= agent and idle < 20 * tonumber(ARGV[2]) then
      return
    end
    if record.err or not record[1] then
      -- There is no usable record. Add the entry again, and let task_claim classify it.
      if #flat > WIDEST then
        write_dead_letter('inbox', id, values.payload, 'invalid_payload',
          'the entry has ' .. #flat / 2 .. ' fields, but the limit is ' .. WIDEST / 2, nil, nil, iso(now))
      else
        if not soft('XADD', KEYS[s], '*', unpack(flat)) then return end
      end
    elseif record[2] == entry and (record[1] == 'queued' or record[1] == 'running') then
      local head = fields(redis.call('HGETALL', key))
      if is_run then wake(id, head.capability, head.version, now) else requeue_task(id, head, now) end
    end
  end
  ack_and_delete(KEYS[s], {entry})
  strays = strays + 1
end

local idle = ARGV[2] + math.max(0, now - ARGV[#ARGV])
for s = 2, #KEYS do
  local pending = redis.pcall('XPENDING', KEYS[s], 'agents', '-', '+', 100 + ARGV[3], agent)
  for _, delivery in ipairs(pending.err and {} or pending) do
    local entry, idle_ms = delivery[1], delivery[3]
    if not reported[s .. ' ' .. entry] then
      if idle_ms >= idle then
        release_stray(s, entry, idle_ms)
      elseif idle_ms <= 0 then
        -- An entry that was delivered while the clock was ahead would not age until that time is reached.
        redis.call('XCLAIM', KEYS[s], 'agents', agent, 0, entry, 'JUSTID')
      end
    end
  end
end
if strays > 0 then event('task.strays_handed_back', 'agent', agent, 'count', strays, 'at', iso(now)) end
return {lost, cancel, strays}
