#!lua flags=allow-oom
-- Settles a batch of attempts: outcome, acknowledgement, deletion, retention and the waiter's reply of each, all or
-- none.
-- Uses streams, dead_letters, list_updates, journal, replies, deadlines, limits, tasks, runaway_limits
-- Uses progress_watchers, statistics
-- KEYS 1 prefix of the shard  2.. streams that the items name
-- ARGV 1 agent  2 number of items, then eight for each: index into KEYS, entry, id ('' for a message), attempt, verb,
--      a, b, c
--   complete a=result (JSON)  b=retention ms            fail    a=error  b=ms until the next attempt  c=detail
--   again    a=reason         b=ms until then           dead    a=error  b=reason (a word)            c=detail
--   reject   a=reason         b=retention ms            c=class that the handler raised, if it is the user's own
--   cancel   a=why            b=retention ms            expire  a=why    b=retention ms
--   release  (handed back: no failure is counted)
--   delegate a=why          b=agent that shall have it ('' for the queue of its capability)
--   ack      (message) a=its id, flow and what the client calls it (the last two may be left out)
--            b=client that waits     c=word and answer, as 'replied {json}'; or 'dead <error>' with b=payload
-- Returns one word for each: 'ok' | 'stale' (not the owner; nothing changed) | 'broken' (the record is no hash) |
--         'unusable <key>' (what it needs holds another type; nothing changed, and it can be settled once that is
--         right)
-- Fence: the record is running, owned by this agent, in this attempt. Safe to repeat: an attempt that this agent
-- settled already answers 'ok' again, unless its task was queued anew since: then it is 'stale', and nothing changes.
-- Called by tasks.queue.Tasks.settle
local me = ARGV[1]
local now = clock()
local at = iso(now)
local verdicts, done, ended = {}, {}, {}
-- Most tasks of a batch end in the same state, and are of the same capability: the list of their ids.
local same_state, same_name, same
local ends = {complete = 'succeeded', reject = 'failed', cancel = 'cancelled', expire = 'expired'}
local leads = {dead = 'dead', fail = 'delayed', again = 'delayed', release = 'queued', delegate = 'queued'}
for verb, state in pairs(ends) do leads[verb] = state end

for n = 1, tonumber(ARGV[2]) do
  local i = 3 + (n - 1) * 8
  local s, entry, id, attempt, verb = tonumber(ARGV[i]), ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4]
  local a, b, c = ARGV[i + 5], ARGV[i + 6], ARGV[i + 7]
  local verdict = 'ok'
  if verb == 'ack' then
    local p = redis.pcall('XPENDING', KEYS[s], 'agents', entry, entry, 1)
    if not p.err and p[1] and p[1][2] == me then
      local space = string.find(c, ' ', 1, true)
      local word, said = string.sub(c, 1, (space or 1) - 1), string.sub(c, (space or 0) + 1)
      local id, flow, asked = string.match(a, '^(%S*) ?(%S*) ?(%S*)$')
      if id then a = asked ~= '' and asked or id end
      if flow and flow ~= '' then
        record_in_flow(flow, {heard = me, id = id, state = word, at = at,
          error = word ~= 'replied' and word ~= 'forwarded' and said or nil})
      end
      if word == 'dead' then
        write_dead_letter('inbox', id or a, b, 'message_failed', said, '1', me, at)
      elseif word == 'not_understood' and b == '' then
        event('message.not_understood', 'message', a, 'agent', me, 'correlation', flow or '', 'msg', said, 'at', at)
      elseif b ~= '' and space and word ~= 'forwarded' then
        tell_client(b, a, word, 'value', said)
      end
    else
      verdict = 'stale'
    end
  else
    local key = key_of(id)
    -- Each field that it does not have costs a search through the record.
    local r = try('HMGET', key, 'state', 'agent', 'attempt', 'capability', 'entry', 'cancel', 'waiters', 'run',
      'deadline', 'slots')
    if r.err and check_permissions(r, 'HGET', key, 'state') then
      verdict = 'broken'
    elseif r[2] ~= me or r[3] ~= attempt or (r[5] ~= entry and not (leads[verb] == 'queued' and r[1] == 'queued')) then
      verdict = 'stale'
    elseif r[1] ~= 'running' then
      -- Settled by this very attempt, or ended by somebody else: in both cases nothing of it is left to do.
      verdict = (r[1] == leads[verb] or (r[1] == 'cancelled' and r[6] and not ends[verb] and verb ~= 'dead')) and 'ok'
        or 'stale'
    elseif ends[verb] or r[6] and verb ~= 'dead' then
      -- A cancelled task does not come back: what would have been another attempt ends it.
      local state = ends[verb] or 'cancelled'
      if not ends[verb] then
        a, b = 'cancelled by ' .. r[6], '3600000'
        -- Its agent counts another attempt, or nothing.
        count_tasks(r[4], {'cancelled', 1}, now)
      end
      -- The error of an attempt before this one is not its outcome.
      if attempt ~= '1' then redis.call('HDEL', key, 'error', 'error_detail', 'reason') end
      redis.call('HSET', key, 'state', state, verb == 'complete' and 'result' or 'error', a, 'finished_at', at)
      if c ~= '' and verb == 'reject' then redis.call('HSET', key, 'reason', c) end
      redis.call('PEXPIRE', key, b)
      if state ~= same_state or r[4] ~= same_name then
        same_state, same_name = state, r[4]
        local word = state .. ':' .. (r[4] or 'inbox')
        same = ended[word] or {}
        ended[word] = same
      end
      same[#same + 1] = id
      if r[9] then unwatch_deadline(id, r[9]) end
      if r[10] then left_running(id, {slots = r[10]}, true, now) end
      if verb ~= 'complete' then event('task.' .. state, 'task', id, 'msg', a, 'at', at) end
      if r[7] or r[8] then
        local step = r[8] and redis.call('HGET', key, 'step')
        notify_waiters(id, {waiters = r[7], run = r[8], step = step}, state, a, now)
      end
    elseif verb == 'fail' or verb == 'again' then
      local due = text(now + tonumber(b))
      local placed = soft('ZADD', TAG .. 'due', due, 'task:' .. id)
      if placed then
        redis.call('HSET', key, 'state', 'delayed', 'error', a, 'due', due, 'delay', b)
        if r[10] then left_running(id, {slots = r[10]}, false, now) end
        if verb == 'fail' then
          local past = redis.call('HMGET', key, 'failures', 'started_at')
          redis.call('HSET', key, 'failures', text((finite(past[1]) or 0) + 1))
          -- For policies that stop after a while: the next entry takes it along.
          redis.call('HSETNX', key, 'first_attempt_at', past[2] or at)
        end
        if c ~= '' then redis.call('HSET', key, 'error_detail', c) end
        tell_watchers(id, r[7], 'delayed')
        event('task.delayed', 'task', id, 'agent', me, 'attempt', attempt, 'msg', a, 'at', at)
      else
        verdict = 'unusable ' .. TAG .. 'due'
      end
    elseif verb == 'dead' then
      -- Of these two no code of the task came to run.
      if b ~= 'invalid_payload' and b ~= 'no_capable_agent' then redis.call('HINCRBY', key, 'failures', 1) end
      bury_task(id, fields(redis.call('HGETALL', key)), b, a, now, c)
    elseif verb == 'delegate' then
      hand_on(id, fields(redis.call('HGETALL', key)), me, b, a, now)
    elseif string.sub(id, 1, 4) == 'run ' then
      local head = redis.call('HMGET', key, 'capability', 'version')
      wake(string.sub(id, 5), head[1], head[2], now)
    else
      requeue_task(id, fields(redis.call('HGETALL', key)), now)
    end
  end
  verdicts[n] = verdict
  if verdict == 'ok' then
    local some = done[s]
    if not some then
      some = {}
      done[s] = some
    end
    some[#some + 1] = entry
  end
end

for word, ids in pairs(ended) do note_ended(word, ids) end
for s, entries in pairs(done) do ack_and_delete(KEYS[s], entries) end
return verdicts
