#!lua
-- Commits what executions have come to: journal records and their effects, and whether each goes on, parks or ends; for
-- each run all or none.
-- Uses streams, list_updates, journal, questions, runaway_limits, deduplication, votes, auctions, runs, chunks
-- KEYS 1 prefix of the shard  2.. streams of step tasks that the effects name
-- ARGV 1 agent  2 number of items, then for each: id, attempt, commit (a word that differs in each commit of the
--      attempt), seen (journal records known), the end of the last of these, then (continue | park | succeeded | failed
--      | cancelled | stuck | again), its value (for park: names of awaited signals as JSON, or ''), retention ms,
--      number of records, the records (JSON), number of effects, then for each: verb, path, number of arguments, the
--      arguments
--        task    index into KEYS, capability, task id, payload, when, then pairs; the first one may be `unique` or
--                `debounce`, as of task_deduplicate
--        timer   ms since 1970 by the run's time, and ms from now, which count: the run's time is that of its last
--                event; or '' for a timer that waits for that point in time
--        vote    vote id, then pairs as of vote_open
--        drop    target ('task <id>' | 'timer' | 'child <id>' | 'vote <id>' | 'ask' | 'wait')       wait    what for
--        stop    'task <id>': as drop, and the run is told when the task has ended
--        child   run id, workflow, version, input, close policy, 'detached' or '', a digest of the input or '',
--                bounds of a run that has none       status  JSON
--        redis   `after`, a digest of the writes, their number, then for each: number of words, the words (see
--                user_redis_writes.py)
--        unread  name of a signal -> how many of them the code has not read (JSON)
--        rested  after how many notifications the code has come to rest, with all its commands on record; and for
--                how many signals it waits there
--        suspect (no arguments) a local step goes on in which an agent may have died: this commit is no progress
--        reread  number of records: the marks of values behind them that did not fit are not committed, so the next
--                executor reads those as new
--        detail  file and line, and the traceback, of what the run failed with
--        ask     ms for which it is open (0: without end), who is meant, the question (JSON)
--        auction its id, number of terms, the terms (see auction_open), then the bidders
--        answer  id of an update, succeeded or failed, the answer (JSON) or the error
--        emit    life and generation in one word, number of the first chunk, the chunks (JSON); the number is 2^20
--                times the notifications that the workflow had got, and how many chunks it had given out since
-- Returns for each {word, records told meanwhile …}: 'ok' | 'ok <why>' (a child for which nobody waits was not started)
--      | 'more' (there is something unread: nothing was changed, read it and come again) | 'fenced' (no longer this
--      attempt's run; nothing was changed)
-- Fence: the head is running, owned by this agent, in this attempt. Safe to repeat: a commit that was applied answers
-- 'ok'.
-- Called by runs.run_store.Journal.commit
local me = ARGV[1]
local now = clock()
local at = iso(now)
local out = {}
local i = 3
-- Why a child was not started for which nobody waits: the item's last one.
local unstarted
-- Whether the item's run stays a suspect; and from where its journal is read anew.
local suspect, reread
-- The last chunk that the item's run had given out before, and who reads them.
local emitted
-- Who reads the chunks of these runs: client -> ids.
local told = {}
-- Whether an item sets a timer, and how many were set.
local timers, timers_set = false, 0

-- Reads one item: moves i past it and returns its head, the place of its records and of its effects.
local function item()
  local h = i
  local records = tonumber(ARGV[h + 8])
  local e = h + 9 + records
  local effects = tonumber(ARGV[e])
  local p = e + 1
  for _ = 1, effects do
    timers = timers or ARGV[p] == 'timer' or ARGV[p] == 'ask'
    p = p + 3 + tonumber(ARGV[p + 2])
  end
  i = p
  return h, records, e + 1, effects
end

local function reply_json(value)
  if type(value) == 'number' then return text(value) end
  if type(value) == 'table' then value = value.ok end
  return value and cjson.encode(value) or 'null'
end

-- The exact value of a counter: Lua is exact up to 2^53 alone. `at` is the place before the words of the write.
local function counted(value, at)
  if type(value) ~= 'number' or math.abs(value) < 9007199254740992 then return reply_json(value) end
  if ARGV[at + 1] == 'HINCRBY' then return redis.call('HGET', ARGV[at + 2], ARGV[at + 3]) end
  return redis.call('GET', ARGV[at + 2])
end

-- The writes that a workflow may commit, by the type of key that they want ('any': whatever is there).
local WRITES = {
  string = ' SET SETNX SETEX PSETEX APPEND INCR INCRBY INCRBYFLOAT DECR DECRBY ',
  hash = ' HSET HSETNX HDEL HINCRBY HINCRBYFLOAT ', list = ' LPUSH RPUSH LREM LTRIM ', set = ' SADD SREM ',
  zset = ' ZADD ZINCRBY ZREM ', stream = ' XADD ', any = ' DEL EXPIRE PEXPIRE PERSIST ',
}

-- Applies a workflow's own writes; returns their journal record. The types of all keys are looked at before the first
-- of them.
local function write(path, a)
  local place, whys, replies = a + 3, nil, {}
  local count = tonumber(ARGV[a + 2])
  for n = 1, count do
    local name, k = ARGV[place + 1], ARGV[place + 2]
    local wanted, kind = nil, redis.call('TYPE', k)
    for wants, names in pairs(WRITES) do
      if string.find(names, ' ' .. name .. ' ', 1, true) then wanted = wants end
    end
    kind = kind.ok or kind
    if not wanted or string.sub(k, 1, #TAG + 5) ~= TAG .. 'user:' then
      whys = whys or name .. ' of this key is not allowed'
    elseif wanted ~= 'any' and kind ~= 'none' and kind ~= wanted and name ~= 'SET' then
      whys = whys or 'nothing was written: ' .. name .. ' wants a ' .. wanted .. ', and ' .. k .. ' is a ' .. kind
    end
    place = place + 1 + tonumber(ARGV[place])
  end
  place = a + 3
  for n = 1, whys and 0 or count do
    local words = tonumber(ARGV[place])
    -- The workflow's own command: that it is refused, for whatever reason, is its answer.
    local got = try(unpack(ARGV, place + 1, place + words))
    if type(got) == 'table' and got.err then
      whys = 'write ' .. n .. ' of ' .. count .. ' (' .. ARGV[place + 1] .. ' ' .. ARGV[place + 2] ..
        ') was refused, those before it are done: ' .. got.err
      break
    end
    replies[n] = counted(got, place)
    place = place + 1 + words
  end
  return '{"what":"step","path":"' .. path .. '","name":"redis","digest":"' .. ARGV[a + 1] .. '",' ..
    (whys and '"error":' .. cjson.encode(whys) or '"result":[' .. table.concat(replies, ',') .. ']') ..
    ',"after":' .. ARGV[a] .. ',"at":"' .. at .. '"}'
end

-- The headers that a run passes on to its tasks and child runs.
local TRACE_HEADERS = {'header.tracestate', 'header.baggage'}

-- `flow`: the run's hops, bounds and traceparent, followed by its TRACE_HEADERS.
local function effect(id, key, p, flow)
  local verb, path, count = ARGV[p], ARGV[p + 1], tonumber(ARGV[p + 2])
  local a = p + 3
  if verb == 'task' then
    local extra, pairs_at = {'run', id, 'step', path}, a + 5
    if ARGV[pairs_at] == 'unique' or ARGV[pairs_at] == 'debounce' then
      -- Others may wait for the same task, and it may be there already: no run owns it.
      extra = {ARGV[pairs_at], ARGV[pairs_at + 1], 'waiters', 'run=' .. id .. '=' .. path}
      pairs_at = pairs_at + 2
    end
    -- Before the call's own headers, which take precedence.
    for j, name in ipairs(TRACE_HEADERS) do
      if flow[3 + j] then extra[#extra + 1], extra[#extra + 2] = name, flow[3 + j] end
    end
    for j = pairs_at, a + count - 1 do extra[#extra + 1] = ARGV[j] end
    if flow[2] then
      for _, word in ipairs({'causation', id, 'hops', text((tonumber(flow[1]) or 0) + 1), 'bounds', flow[2]}) do
        extra[#extra + 1] = word end
    end
    if flow[3] then
      extra[#extra + 1] = 'traceparent'
      extra[#extra + 1] = flow[3]
    end
    redis.call('HSET', key, 'open ' .. path, 'task ' .. ARGV[a + 2])
    local stream = KEYS[tonumber(ARGV[a])]
    local kind = stream_kind(stream)
    local word = kind and deduplicate(stream, kind, ARGV[a + 1], ARGV[a + 2], ARGV[a + 3], ARGV[a + 4], extra, now, at)
    if word == 'ok' then return a + count end
    local verdict, other = string.match(word or '', '^(%a+) (%S+)')
    if verdict == 'unique' or verdict == 'debounced' then
      wait_for_task(id, path, other, now)
    elseif verdict ~= 'replaced' then
      -- Nothing was enqueued and nobody would ever answer: the refusal is the answer.
      local refused = word and string.match(word, '^refused (.+)$')
      local why = refused and 'it came to a boundary of its flow: ' .. refused or
        kind and 'there is a task ' .. ARGV[a + 2] .. ' already: ' .. word or 'the key of its stream holds another type'
      if refused == 'limits' then
        why = 'its capability has limits, and a task for one agent cannot wait for them: leave to= out'
      end
      tell_run(id, path, outcome(path, 'dead', why, at), now)
    end
  elseif verb == 'timer' then
    local left = tonumber(ARGV[a + 1])
    local due = left and now + left or tonumber(ARGV[a])
    redis.call('HSET', key, 'open ' .. path, 'timer ' .. text(due) .. (left and ' ' .. text(left) or ''))
    -- Timers of one ms fire in the order in which they were set, not in that of their names: the score tells 4,096
    -- parts of a ms apart.
    soft('ZADD', TAG .. 'due', string.format('%.4f', due - 1 + math.min(timers_set, 4095) / 4096),
      'run ' .. id .. ' ' .. path)
    timers_set = timers_set + 1
  elseif verb == 'ask' then
    open_question(id, path, ARGV[a], ARGV[a + 1], ARGV[a + 2], now)
  elseif verb == 'wait' then
    redis.call('HSET', key, 'open ' .. path, ARGV[a])
  elseif verb == 'child' then
    local child, life = TAG .. 'run:' .. ARGV[a], lives(id) or ''
    -- A run that has its name from a former life of this one, or was started by somebody else, is not the child that
    -- is asked for.
    local had = soft('HMGET', child, 'state', 'parent', 'life', 'path') or {'unusable'}
    local foreign, former = had[1] and had[2] ~= id, had[1] and had[2] == id and had[3] ~= life
    local at_work = former and had[1] ~= 'succeeded' and had[1] ~= 'failed' and had[1] ~= 'cancelled'
    local hops, most = (tonumber(flow[1]) or 0) + 1, tonumber(string.match(flow[2] or ARGV[a + 7], '^%d+'))
    local word = foreign and 'conflict ' .. had[1] or at_work and 'conflict ' .. had[1] ..
      ', as a child of the run that had the id ' .. id .. ' before; give the new child another id' or
      not had[1] and hops > most and 'refused' or
      start_run(ARGV[a], ARGV[a + 1], ARGV[a + 2], ARGV[a + 3], former and 'replace' or 'attach', 0, 0, 0, now,
        ARGV[a + 6])
    local detached = ARGV[a + 5] == 'detached' and ' detached' or ''
    redis.call('HSET', key, 'open ' .. path, 'child ' .. ARGV[a] .. ' ' .. ARGV[a + 4] .. detached)
    local verdict = string.match(word, '^%a+')
    if verdict == 'conflict' or verdict == 'unusable' or verdict == 'other' or verdict == 'refused' then
      local why = verdict == 'refused' and 'it would be hop ' .. text(hops) .. ' of its flow, and ' .. text(most) ..
        ' are allowed (HopLimit)' or
        verdict == 'other' and 'it is there already, with an' .. word or word
      why = 'run ' .. ARGV[a] .. ' could not be started: ' .. why
      tell_run(id, path, outcome(path, 'failed', why, at), now)
      if detached ~= '' then
        unstarted = why
        redis.call('HSET', key, 'unstarted', why)
      end
      return a + count
    end
    -- One child may be asked for in two places, which both wait for it.
    redis.call('HSET', child, 'parent', id, 'life', life, 'path', had[1] and not former and had[4] .. ' ' .. path
      or path)
    redis.call('HSET', child, 'hops', text(hops))
    if flow[2] then redis.call('HSET', child, 'bounds', flow[2]) end
    redis.call('HSETNX', child, 'traceparent', flow[3] or trace_of(id))
    for j, name in ipairs(TRACE_HEADERS) do
      if flow[3 + j] then redis.call('HSETNX', child, name, flow[3 + j]) end
    end
    if word ~= 'ok' then report(ARGV[a], now) end
  elseif verb == 'auction' then
    redis.call('HSET', key, 'open ' .. path, 'auction ' .. ARGV[a])
    local terms = {run = id, step = path, traceparent = flow[3] or nil}
    local first = a + 2 + 2 * tonumber(ARGV[a + 1])
    for j = a + 2, first - 1, 2 do terms[ARGV[j]] = ARGV[j + 1] end
    local word = open_auction(ARGV[a], terms, {unpack(ARGV, first, a + count - 1)}, now)
    if word ~= 'ok' then
      tell_run(id, path, outcome(path, 'failed', 'there is an auction ' .. ARGV[a] .. ' already: ' .. word, at), now)
    end
  elseif verb == 'vote' then
    redis.call('HSET', key, 'open ' .. path, 'vote ' .. ARGV[a])
    local v = {run = id, step = path, traceparent = flow[3] or nil}
    for j = a + 1, a + count - 1, 2 do v[ARGV[j]] = ARGV[j + 1] end
    local word = open_vote(ARGV[a], v, now)[1]
    if word ~= 'ok' then tell_run(id, path, outcome(path, 'dead', 'there is a vote ' .. ARGV[a] .. ' already', at),
      now) end
  elseif verb == 'redis' then
    tell_run(id, '', write(path, a), now)
  elseif verb == 'detail' then
    redis.call('HSET', key, 'error_at', ARGV[a], 'error_detail', ARGV[a + 1])
  elseif verb == 'suspect' then
    suspect = true
  elseif verb == 'reread' then
    reread = ARGV[a]
  elseif verb == 'answer' then
    answer_update(id, ARGV[a], ARGV[a + 1], ARGV[a + 2], now)
  elseif verb == 'status' or verb == 'unread' or verb == 'rested' then
    redis.call('HSET', key, verb, ARGV[a])
  elseif verb == 'emit' then
    -- A replay gives again what stands behind the last command. A commit has all that was given out up to its last
    -- notification: what is numbered below the next one is known.
    emitted = emitted or redis.call('HMGET', key, 'emitted', 'waiters')
    local life, known = string.match(emitted[1] or '', '^(%S+) (%d+)$')
    local first = tonumber(ARGV[a + 1])
    if life ~= ARGV[a] or first >= tonumber(known) then
      local chunks = '[' .. table.concat(ARGV, ',', a + 2, a + count - 1) .. ']'
      add_chunks('run ' .. id, emitted[2], told, 'attempt', '0', 'chunks', chunks)
      redis.call('HSET', key, 'emitted', ARGV[a] .. ' ' .. text((math.floor(first / 1048576) + 1) * 1048576))
    end
  elseif verb == 'stop' and redis.call('HGET', key, 'open ' .. path) == ARGV[a] then
    release_command(id, path, ARGV[a], now)
    local r = soft('HMGET', TAG .. 'task:' .. string.sub(ARGV[a], 6), 'state', 'waiters') or {}
    if r[1] ~= 'running' or string.find(r[2] or '', 'run=', 1, true) then
      -- It has ended, or goes on for others.
      tell_run(id, path, outcome(path, 'cancelled', 'cancelled by its run', at), now)
    end
  elseif verb == 'drop' then
    if redis.call('HDEL', key, 'open ' .. path) == 1 then release_command(id, path, ARGV[a], now) end
  end
  return a + count
end

-- Commits the next item. Returns its reply, or nothing and the error that ends the call.
local function commit_item()
  local h, records, p, effects = item()
  -- Before anything of it is done. The effects of items before it are known by their words when they come again.
  local wrong = timers and amiss('due', 'zset')
  if wrong then return nil, wrong end
  local said
  local id, attempt, commit, seen, word = ARGV[h], ARGV[h + 1], ARGV[h + 2], tonumber(ARGV[h + 3]), ARGV[h + 5]
  local key = TAG .. 'run:' .. id
  local journal = TAG .. 'journal:' .. id
  local r = soft('HMGET', key, 'state', 'agent', 'attempt', 'commit', 'committed_at', 'entry', 'capability', 'version',
    'paused', 'wedged', 'deaths', 'reread') or {}
  if r[2] ~= me or r[3] ~= attempt then
    said = {'fenced'}
  elseif r[4] == attempt .. '.' .. commit then
    local before = tonumber(r[5])
    local tail = before > seen and read_journal(id, seen, before - 1) or {}
    table.insert(tail, 1, 'ok')
    said = tail
  elseif r[1] ~= 'running' then
    said = {'fenced'}
  else
    local tail = read_journal(id, seen - 1, '-1')
    local last = tail and table.remove(tail, 1)
    if not tail then
      local why = 'the key of its journal holds another type'
      ack_and_delete(runs_of(r[7], r[8]), {r[6]})
      redis.call('HSET', key, 'state', 'stuck', 'error', why)
      count_run(id, runs_of(r[7], r[8]), nil, 'stuck', now)
      event('run.stuck', 'run', id, 'workflow', r[7], 'msg', why, 'at', at)
      said = {'fenced'}
    elseif not last or string.sub(last, -#ARGV[h + 4]) ~= ARGV[h + 4] then
      -- The server was killed and has lost the end of the journal. Steps beyond it must not be built upon:
      -- it begins anew from what there is.
      ack_and_delete(runs_of(r[7], r[8]), {r[6]})
      wake(id, r[7], r[8], now)
      event('run.rolled_back', 'run', id, 'workflow', r[7], 'agent', me, 'at', at)
      said = {'fenced'}
    elseif #tail > 0 and word ~= 'continue' then
      table.insert(tail, 1, 'more')
      said = tail
    else
      for j = h + 9, h + 8 + records do append_journal(id, ARGV[j]) end
      local flow = effects > 0 and redis.call('HMGET', key, 'hops', 'bounds', 'traceparent', unpack(TRACE_HEADERS))
      unstarted, emitted, suspect, reread = nil, nil, nil, nil
      for _ = 1, effects do p = effect(id, key, p, flow) end
      local further = records > 0 or seen + #tail > (tonumber(r[5]) or 0) and (effects > 0 or word == 'park')
      -- It came further than any executor before; the first one finds no marks but its own.
      if further and not suspect and (attempt ~= '1' or r[10] or r[11]) then
        redis.call('HDEL', key, 'deaths', 'tries', 'misfits', 'wedged', 'wedged_at', 'tried')
      end
      if records > 0 or effects > 0 or word ~= 'continue' then
        -- Continued as new, the run has a new journal: nobody has read it.
        redis.call('HSET', key, 'commit', attempt .. '.' .. commit, 'committed_at',
          word == 'again' and 0 or seen + #tail)
        -- The executor reads the tail only now: whether its values fit is not on record yet.
        reread = reread or #tail > 0 and text(seen)
        if reread then redis.call('HSET', key, 'reread', reread) elseif r[12] then redis.call('HDEL', key, 'reread') end
      end
      if word ~= 'continue' then
        local stream = runs_of(r[7], r[8])
        ack_and_delete(stream, {r[6]})
        if word == 'park' then
          -- Tasks, timers and children are open commands; the signals that it waits for only its own code knows.
          local state = r[9] and 'paused' or 'parked'
          redis.call('HSET', key, 'state', state)
          if ARGV[h + 6] ~= '' then redis.call('HSET', key, 'waits', ARGV[h + 6]) else redis.call('HDEL', key,
            'waits') end
          -- News of its own effects, such as the end of a child that was there already, is not read either.
          if not r[9] and redis.call('LLEN', journal) > seen + records then
            wake(id, r[7], r[8], now)
          else
            count_run(id, stream, nil, state, now)
          end
        elseif word == 'stuck' then
          redis.call('HSET', key, 'state', 'stuck', 'error', ARGV[h + 6])
          count_run(id, stream, nil, 'stuck', now)
          event('run.stuck', 'run', id, 'workflow', r[7], 'msg', ARGV[h + 6], 'at', at)
        elseif word == 'again' then
          -- continue-as-new: the journal begins anew, with what was not read of the signals. All that is open belongs
          -- to the old one, but for children that nobody waits for.
          local head = fields(redis.call('HGETALL', key))
          keep_children(id, head, text(tonumber(head.generation) or 0))
          release_all(id, head, now)
          local unread = {}
          for j = h + 9, h + 8 + records do
            unread[string.match(ARGV[j], '"name": ?"update .-"payload": ?{"id": ?"([^"]+)"') or ''] = true
          end
          fail_updates(id, head, ' went on as new before it answered; ask again', unread, now)
          redis.call('DEL', journal, TAG .. 'large:' .. id)
          for j = h + 9, h + 8 + records do append_journal(id, ARGV[j]) end
          redis.call('HDEL', key, 'signals_bytes', 'signals_full', 'rested')
          redis.call('HINCRBY', key, 'generation', 1)
          -- Steps have the paths of earlier ones, and count their chunks from 0 again.
          if redis.call('EXISTS', TAG .. 'chunks:run ' .. id) == 1 then
            add_chunks('run ' .. id, head.waiters, told, 'attempt', '0', 'mark', 'anew')
          end
          wake(id, r[7], r[8], now)
        else
          finish_run(id, word, ARGV[h + 6], ARGV[h + 7], now)
        end
      end
      table.insert(tail, 1, unstarted and 'ok ' .. unstarted or 'ok')
      said = tail
    end
  end
  return said
end

for n = 1, tonumber(ARGV[2]) do
  local said, wrong = commit_item()
  if wrong then return wrong end
  out[n] = said
end
tell_readers(told)
return out
