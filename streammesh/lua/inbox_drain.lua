#!lua flags=allow-oom
-- Drains the inbox and mailbox of a dead agent. Tasks return to the queues of their capabilities.
-- Requests get the reply `died`, votes stop waiting for the agent, and other messages become dead letters of `inbox`.
-- Also releases its stranded tasks in other streams.
-- Uses streams, dead_letters, replies, tasks, task_endings, runaway_limits, votes, auctions, orphans, stranded_tasks
-- Uses waiters
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 maximum number of entries  3 raw ID prefix of the inbox  4 number of agent deaths that marks a task
--      as poison  5 number of shards
-- Returns {'alive' | 'more' | 'ok', number moved, number dead-lettered, LETTERS}
-- Called by agent.liveness.sweep.Sweep.drain
local agent = ARGV[1]
if redis.call('EXISTS', TAG .. 'agent:' .. agent) == 1 then return {'alive', 0, 0, {}} end
local now = clock()
local at = iso(now)
local moved, buried, limit, seen = 0, 0, tonumber(ARGV[2]), 0

-- Returns whether the agent shut down without reading this entry. After a crash, its read could be a lost write.
local function left_unread(stream, entry)
  local delivery = soft('XPENDING', stream, 'agents', entry, entry, 1)
  if not delivery or delivery[1] then return false end
  for _, e in ipairs(soft('XREVRANGE', TAG .. 'members', '+', '-', 'COUNT', 50) or {}) do
    local change = fields(e[2])
    if change.agent == agent then return change.reason == 'left' end
  end
end

local function drain_message(values, stream, entry)
  if values.vote then return voter_died(values.vote, agent, now) end
  local why = agent .. ' died before it answered'
  if values.correlation then
    record_in_flow(values.correlation, {heard = agent, id = values.id or entry, state = 'died', at = at})
  end
  -- These need no dead letter. An auction tracks its own outcome, and a task's next agent sees the cancel flag.
  if string.sub(values.type or '', 1, 8) == 'auction.' or values.type == 'task.cancel' then return end
  if values.reply_to then
    -- Must match UNREAD in routing/router.py. Another handler has already seen a forwarded request.
    if not values.request and left_unread(stream, entry) then why = why .. '; it never read the request' end
    return notify_waiters(values.request or values.id or '', {waiters = values.reply_to}, 'died', why, now)
  end
  write_dead_letter('inbox', values.id or entry, values.payload, 'message_undelivered',
    'message ' .. (values.type or '') .. ' to ' .. agent .. ', which died', nil, agent, at)
  buried = buried + 1
end

local function drain_task(values, entry, too_many_fields)
  local id = identity(values, entry, ARGV[3])
  local key = TAG .. 'task:' .. id
  local record = redis.pcall('HGETALL', key)
  local reason = record.err and 'record_unusable' or (not record[1] and too_many_fields and 'invalid_payload')
  if reason then
    write_dead_letter(values.capability or 'inbox', id, values.payload, reason,
      agent .. ' died, and its task cannot be requeued: ' ..
      (record.err and "the task's record key has the wrong type" or 'the entry has too many fields'), nil, agent, at)
    buried = buried + 1
    return
  end
  local home = not record[1] and foreign_shard(id, tonumber(ARGV[5]))
  if home then
    local new_id = ARGV[3] .. '~' .. entry
    write_dead_letter(values.capability or 'inbox', new_id, values.payload, 'other_shard',
      wrong_shard_error(id, home, new_id), nil, agent, at)
    buried = buried + 1
    return
  end
  if not record[1] then
    id = id_for_new_record(id, entry, ARGV[3])
    key = TAG .. 'task:' .. id
    adopt(id, values, values.capability or 'inbox', entry, now)
    record = redis.call('HGETALL', key)
  end
  record = fields(record)
  if record.entry ~= entry or (record.state ~= 'queued' and record.state ~= 'running') then return end
  if not judge_orphan(id, record, tonumber(ARGV[4]), idle_time(TAG .. 'inbox:' .. agent, entry), now) then
    if record.state == 'dead' then buried = buried + 1 end
    return
  end
  if record.capability == 'inbox' then
    bury_task(id, record, 'agent_died', agent .. ' died, and its task names no capability', now)
    buried = buried + 1
    return
  end
  moved = moved + 1
  if has_waiter(record.waiters, 'auction') and move_work(id, agent, now) then return end
  redis.call('HDEL', key, 'to', 'chosen')
  record.to = nil
  requeue_task(id, record, now)
end

for _, prefix in ipairs({'mail:', 'inbox:'}) do
  local stream = TAG .. prefix .. agent
  local kind = stream_kind(stream)
  local page, bytes = 8, 0
  while kind == 'stream' do
    local entries = redis.call('XRANGE', stream, '-', '+', 'COUNT', math.min(page, limit - seen))
    local done = {}
    for _, e in ipairs(entries) do
      for _, value in ipairs(e[2]) do bytes = bytes + #value end
      local values = fields(e[2])
      if values.type or prefix == 'mail:' then
        drain_message(values, stream, e[1])
      else
        drain_task(values, e[1], #e[2] > WIDEST)
      end
      done[#done + 1] = e[1]
    end
    ack_and_delete(stream, done)
    seen = seen + #entries
    if seen >= limit or bytes > BUDGET then return {'more', moved, buried, LETTERS} end
    if #entries < page then break end
    page = 2 * page
  end
  if kind == 'stream' then redis.call('DEL', stream) end
end
if release_stranded(agent, tonumber(ARGV[4]), now) then
  -- A sweep lists the agent again after a lease.
  soft('ZADD', TAG .. 'inboxes', text(now), agent)
else
  soft('ZREM', TAG .. 'inboxes', agent)
end
return {'ok', moved, buried, LETTERS}
