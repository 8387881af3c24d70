#!lua flags=allow-oom
-- Puts tasks whose time has come at the tail of their streams, ends those whose deadline has, tells runs of their
-- timers, and names what else is due.
-- Uses deadlines, list_updates, journal, questions, replies, limits, tasks, statistics, runs, debounce_order
-- KEYS 1 prefix of the shard
-- ARGV 1 limit  2 how far ahead of now to look, ms (0, except in tests)
--        (schedules and deadlines wait for their own time: there would always be one more schedule, and a deadline
--        would come before the work that it ends)
-- Returns {number fired, ms until the next one ('' when there is none), members that are for the caller to act on …}.
--      Those stay, and are named again two seconds later: whoever acts on one takes it away, in its own script.
-- Called by scheduling.timers.Timers.fire
local wrong = check_types('due', 'zset')
if wrong then return wrong end
local now = clock()
local OTHERS = {schedule = true, vote = true, auction = true, forwarded = true, bulk = true}
local IN_TIME = {schedule = true, deadline = true, ['end'] = true}
local due = TAG .. 'due'
local horizon = now + tonumber(ARGV[2])
local members = redis.call('ZRANGEBYSCORE', due, '-inf', text(horizon), 'LIMIT', 0, ARGV[1])
-- Timers of runs leave `due` together: one that fires again changes nothing.
local fired, others, timers = 0, {}, {}

-- The deadline of a task: it ends, unless somebody runs it, who will say so. An entry that nobody has renewed for a
-- minute is a dead agent's, and nobody else offers the capability.
local function expire(id, member)
  local key = TAG .. 'task:' .. id
  local got = redis.pcall('HGETALL', key)
  local r = got.err and {} or fields(got)
  if r.state == 'running' then
    local p = redis.pcall('XPENDING', lane_of(r), 'agents', r.entry or '-', r.entry or '-', 1)
    if p.err or not p[1] or p[1][3] < 60000 then
      redis.call('ZADD', due, text(horizon + 2000), member)
      return false, true
    end
  end
  if r.state == 'delayed' then
    redis.call('ZREM', due, 'task:' .. id)
  elseif r.state == 'queued' or r.state == 'running' then
    dequeue_task(id, r)
  else
    return false
  end
  local why = 'its deadline passed before ' .. (r.state == 'running' and 'anybody took it over from ' ..
    (r.agent or '') or (tonumber(r.attempt) or 0) > 0 and 'its next attempt' or 'it could start')
  left_running(id, r, true, now)
  redis.call('HDEL', key, 'due')
  redis.call('HSET', key, 'state', 'expired', 'error', why, 'finished_at', iso(now))
  redis.call('PEXPIRE', key, 3600000)
  note_ended('expired:' .. (r.capability or 'inbox'), {id})
  event('task.expired', 'task', id, 'capability', r.capability, 'msg', why, 'at', iso(now))
  count_tasks(r.capability, {'expired', 1}, now)
  notify_waiters(id, r, 'expired', why, now)
  return true
end

-- Puts one back in its place; returns whether it was fired, and whether it stays in `due`.
local function fire(member)
  local run, path = string.match(member, '^run (%S+) (%S+)$')
  if run then
    local told, open = tell_timer(run, path, now)
    if open and string.sub(open, 1, 4) == 'ask ' then close_question(run, path, 'expired', '', now) end
    timers[#timers + 1] = member
    return told == 'woken' or told == 'told', true
  end
  local id = string.match(member, '^task:(.+)$')
  if id then
    local r = redis.pcall('HGETALL', TAG .. 'task:' .. id)
    if r.err then return event('due.set_aside', 'task', id, 'msg', tostring(r.err), 'at', iso(now)) end
    r = fields(r)
    if r.state ~= 'delayed' then return false end
    if is_unfinished(r.debounce_after) then
      -- The end of that task makes this one due again. The second look is for agents of earlier releases.
      redis.call('ZADD', due, text(horizon + 5000), member)
      return false, true
    end
    redis.call('HDEL', TAG .. 'task:' .. id, 'due', 'delay')
    return requeue_task(id, r, now)
  end
  local bucket = string.match(member, '^limit (%S+)$')
  if bucket then
    redis.call('ZREM', due, member)
    open_bucket(bucket, now)
    return true
  end
  local kind, name = string.match(member, '^(%a+) ([%w_.:~/%-]+)$')
  if IN_TIME[kind] and horizon > now and (finite(redis.call('ZSCORE', due, member)) or 0) > now then
    return false, true
  end
  if kind == 'deadline' then return expire(name, member) end
  if kind == 'end' then
    -- The deadline of a run, unless it has been started anew since.
    if not finite(soft('HGET', TAG .. 'run:' .. name, 'deadline')) then return false end
    redis.call('HDEL', TAG .. 'run:' .. name, 'deadline')
    cancel_run(name, 'its deadline', now, true)
    return true
  end
  if kind == 'wake' then
    -- Its time to begin has come, or its stream could not take it before. All that was told since is unread.
    local r = redis.pcall('HMGET', TAG .. 'run:' .. name, 'state', 'capability', 'version')
    if r.err or r[1] ~= 'parked' then return false end
    redis.call('ZREM', due, member)
    redis.call('HDEL', TAG .. 'run:' .. name, 'begins')
    wake(name, r[2], r[3], now, 'parked')
    return true, true
  end
  if not OTHERS[kind] then
    return event('due.set_aside', 'msg', 'what was due is none of ours, and was taken out', 'member', member, 'at',
      iso(now))
  end
  redis.call('ZADD', due, text(horizon + 2000), member)
  others[#others + 1] = member
  return false, true
end

for _, member in ipairs(members) do
  local done, stays = fire(member)
  if done then fired = fired + 1 end
  if not stays then redis.call('ZREM', due, member) end
end
for from = 1, #timers, 1000 do redis.call('ZREM', due, unpack(timers, from, math.min(from + 999, #timers))) end
return {fired, until_due(now), unpack(others)}
