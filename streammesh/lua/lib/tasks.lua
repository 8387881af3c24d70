-- The life of a task after it was enqueued.
-- Uses streams, dead_letters, list_updates, replies, deadlines, progress_watchers, limits, statistics

-- Counts the death of the agent that ran the task `id`. Returns how often that happened, and whether it is given up:
-- from `most` deaths on where the agent died within a second of beginning it, and at twice as many in any case. One
-- that takes long is often merely there when agents are killed. `idle`: ms since it was last renewed.
local function count_death(id, most, idle, now)
  local key = TAG .. 'task:' .. id
  local r = redis.call('HMGET', key, 'deaths', 'tried', 'attempt', 'started_at')
  local deaths, attempt = finite(r[1]) or 0, r[3] or ''
  -- After two deaths, or one in a batch, it is tried alone: had its turn not come, another task is to blame.
  local tried = deaths > 0 and r[2]
  local outlived = tried == attempt .. '+'
  local blamed = not tried or tried == attempt or outlived
  if blamed then deaths = deaths + 1 end
  redis.call('HSET', key, 'deaths', text(deaths))
  -- It has to be alone twice: agents may die for another reason.
  local at_once = not (outlived or tried and deaths <= most) and (r[4] or '') >= iso(now - idle - 1000)
  return deaths, blamed and (deaths >= 2 * most or deaths >= most and at_once)
end

-- The stream in which the task with the record `r` has its entry.
local function lane_of(r)
  return r.to and TAG .. 'inbox:' .. r.to or TAG .. 'tasks:' .. (r.capability or '') ..
    (r.priority and ':' .. r.priority or '')
end

-- Takes the queued task `id` out of its stream, or out of the line of its capability.
local function dequeue_task(id, r)
  if r.entry ~= '' then return ack_and_delete(lane_of(r), {r.entry}) end
  leave_line(id, r)
  -- The metrics count arrivals by stream entries, and this task never gets one.
  soft('HINCRBY', TAG .. 'totals:' .. r.capability, 'left_line', 1)
end

-- Ends the task `id` as a dead letter. Kept for a week as a record, until somebody replays or removes it as a letter.
local function bury_task(id, r, reason, why, now, detail)
  local at = iso(now)
  r.capability = r.capability or 'inbox'
  local place = write_dead_letter(r.capability, id, r.payload, reason, why, r.attempt, r.agent, at)
  local key = TAG .. 'task:' .. id
  redis.call('HSET', key, 'state', 'dead', 'capability', r.capability, 'reason', reason, 'error', why, 'letter', place,
    'finished_at', at)
  -- The traceback of an earlier attempt is not that of this error.
  if detail and detail ~= '' then redis.call('HSET', key, 'error_detail', detail)
  else redis.call('HDEL', key, 'error_detail') end
  redis.call('PEXPIRE', key, 604800000)
  note_ended('dead:' .. r.capability, {id})
  unwatch_deadline(id, r.deadline)
  left_running(id, r, 'dead', now)
  event('task.dead', 'task', id, 'capability', r.capability, 'reason', reason, 'msg', why, 'at', at)
  count_tasks(r.capability, {'dead', 1}, now)
  notify_waiters(id, r, 'dead', why, now)
end

-- Puts the task `id` with the record `r` (a table) at the tail of its stream: entry added, record queued. Where that
-- key holds another type the task is buried, and nothing is returned.
local function put_entry(id, r, now)
  local args = {'id', id, 'payload', r.payload or '{}', 'attempt', text((tonumber(r.attempt) or 0) + 1), 'at', iso(now)}
  for _, name in ipairs(WIRE) do
    if r[name] and (name ~= 'capability' or r.to) then
      args[#args + 1] = name
      args[#args + 1] = r[name]
    end
  end
  for name, value in pairs(r) do
    if string.sub(name, 1, 7) == 'header.' then
      args[#args + 1] = string.sub(name, 8)
      args[#args + 1] = value
    end
  end
  local stream = lane_of(r)
  local kind = stream_kind(stream)
  if not kind then return bury_task(id, r, 'stream_unusable', 'the key of its stream holds another type', now) end
  if #args > 2 * WIDEST then return bury_task(id, r, 'record_unusable', 'its record has too many headers', now) end
  local entry = add_entry(stream, kind, r.capability, r.to, args, now)
  if not entry then return bury_task(id, r, 'stream_unusable', 'its stream takes no entry any more', now) end
  if r.slots then
    redis.call('HSET', TAG .. 'task:' .. id, 'state', 'queued', 'entry', entry, 'slots', r.slots)
  else
    redis.call('HSET', TAG .. 'task:' .. id, 'state', 'queued', 'entry', entry)
  end
  watch_deadline(id, r.deadline)
  return entry
end

-- Queues the task `id` with the record `r` again: in its stream, or in the line of a capability with limits, where no
-- task waits for one agent. Returns its entry or place; nothing where it was buried.
local function requeue_task(id, r, now)
  if not r.capability then return bury_task(id, r, 'record_unusable', 'its record names no capability', now) end
  left_running(id, r, false, now)
  local gates = gates_of(r.capability)
  if not gates then
    local entry = put_entry(id, r, now)
    if entry then tell_watchers(id, r.waiters, 'queued') end
    return entry
  end
  if r.to then redis.call('HDEL', TAG .. 'task:' .. id, 'to', 'chosen') end
  r.to = nil
  local place = join_line(id, r, gates, now)
  if not place then return bury_task(id, r, 'stream_unusable', 'the key of its line holds another type', now) end
  -- Metrics count the wait from here. A task in a stream has the time in its entry ID.
  redis.call('HSET', TAG .. 'task:' .. id, 'queued_at', iso(now))
  tell_watchers(id, r.waiters, 'queued')
  watch_deadline(id, r.deadline)
  return place
end

-- The agent `me` hands the task `id` with the record `r` on to the agent `to`, or to the queue of its capability where
-- that is ''. No failure is counted. Who gets it was chosen for it, and may hand it on as well.
local function hand_on(id, r, me, to, why, now)
  local key = TAG .. 'task:' .. id
  r.refused = (r.refused and r.refused .. ' ' or '') .. me
  r.to = to ~= '' and to or nil
  redis.call('HSET', key, 'refused', r.refused)
  if r.to then redis.call('HSET', key, 'to', to, 'chosen', '1') else redis.call('HDEL', key, 'to', 'chosen') end
  requeue_task(id, r, now)
  event('task.delegated', 'task', id, 'agent', me, 'to', to, 'msg', why, 'at', iso(now))
end

-- Cancels the task `id`: at once when it is queued or delayed, by a flag that its agent obeys when it runs.
-- Returns 'ok' | 'running <agent>' | 'closed <state>' | 'missing'
local function cancel_task(id, by, keep, now)
  local key = TAG .. 'task:' .. id
  local got = redis.pcall('HGETALL', key)
  local r = got.err and {} or fields(got)
  if not r.state then return 'missing' end
  if r.state == 'running' then
    redis.call('HSET', key, 'cancel', by)
    -- Its next beat would say so as well, but the code of the task goes on until then.
    if r.agent then post_mail(r.agent, 'task.cancel', 'cancel:' .. id, '{"task":"' .. id .. '"}', now) end
    return 'running ' .. (r.agent or '')
  end
  if r.state ~= 'queued' and r.state ~= 'delayed' then return 'closed ' .. r.state end
  if r.state == 'delayed' then
    soft('ZREM', TAG .. 'due', 'task:' .. id)
  else
    dequeue_task(id, r)
  end
  unwatch_deadline(id, r.deadline)
  left_running(id, r, true, now)
  redis.call('HSET', key, 'state', 'cancelled', 'error', 'cancelled by ' .. by, 'finished_at', iso(now))
  redis.call('PEXPIRE', key, keep)
  note_ended('cancelled:' .. (r.capability or 'inbox'), {id})
  event('task.cancelled', 'task', id, 'capability', r.capability, 'msg', 'by ' .. by, 'at', iso(now))
  count_tasks(r.capability, {'cancelled', 1}, now)
  notify_waiters(id, r, 'cancelled', 'cancelled by ' .. by, now)
  return 'ok'
end
