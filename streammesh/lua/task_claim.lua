#!lua flags=allow-oom
-- Gives an agent up to `count` entries: orphans of dead agents first, then what its blocking read brought, then new
-- ones. Every entry becomes a running task of this agent, with its attempt raised, or is taken away because nobody
-- wants it.
-- Uses streams, dead_letters, list_updates, journal, replies, deadlines, limits, next_in_line, tasks, chunks
-- Uses progress_watchers, statistics
-- KEYS 1 prefix of the shard  2.. streams, in the order to be served
-- ARGV 1 agent  2 count  3 lease ms  4 retention ms of what is found expired or cancelled  5 deaths that make a task
--      poison
--      6 number of entries that the agent has read, then for each: index into KEYS, entry id
--      then the number of dead consumers, then for each: index into KEYS (negative: it is known to be gone, so that its
--      entries need not have been idle for a lease), consumer
--      then for each stream from KEYS 2 on: the capability ('' for an inbox, 'mail <agent>' for messages), the first
--      word of its raw ids; then the number of shards
-- Returns {items, skipped, left over, ms until a limit lets more begin ('' where no time does that), LETTERS}.
--      An item is {index into KEYS, entry, id ('' for a message), attempt, failures, deaths, fields}. Of a run
--      ('run <id>') it has hops and traceparent for failures, and for fields its journal, or, where that is long, how
--      many records it has; how many records earlier executions may have read, and where one came to rest (see
--      run_commit).
--      Left over are index into KEYS and entry of what was read, and would have made the reply too large: they are the
--      agent's, and it asks for them next
-- Called by agent.claiming.claimer.ShardClaimer._ask
local me, left, lease, keep, poison = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4], tonumber(ARGV[5])
local now = clock()
local at = iso(now)
local items, skipped = {}, 0
-- Leases after which an agent that is silent, and not known to be gone, is taken for dead also by doubtful runs.
local SILENT = 6
-- Entries that one call puts from a stream into its line, at most: those that came by hand, or before the limits.
local SIFTED = 1000
local gone, over = {}, {}
-- The past of a task that never ran.
local NEW = {}
-- For how many ms nothing was heard of the orphan that is being taken.
local silent = 0
local spent = 0

local function drop(s, entry)
  gone[s] = gone[s] or {}
  table.insert(gone[s], entry)
  skipped = skipped + 1
end

local given = tonumber(ARGV[6])
local orphans_at = 7 + 2 * given
local orphans = tonumber(ARGV[orphans_at])
local about = orphans_at + 2 * orphans + 1
local shards = tonumber(ARGV[#ARGV])
local capabilities = {}
for s = 2, #KEYS do
  local one = ARGV[about + 2 * (s - 2)]
  if one ~= '' and GATES[one] == nil and not string.find(one, ' ', 1, true) then
    GATES[one] = false
    capabilities[#capabilities + 1] = one
  end
end
read_gates(capabilities)

-- Ends what must not run: expired or cancelled before it began. `r` has its capability, deadline, waiters, run, step.
local function finish(id, state, why, r)
  local key = TAG .. 'task:' .. id
  redis.call('HSET', key, 'state', state, 'error', why, 'finished_at', at)
  redis.call('PEXPIRE', key, keep)
  unwatch_deadline(id, r.deadline)
  left_running(id, {slots = redis.call('HGET', key, 'slots')}, true, now)
  note_ended(state .. ':' .. r.capability, {id})
  event('task.' .. state, 'task', id, 'msg', why, 'at', at)
  count_tasks(r.capability, {state, 1}, now)
  notify_waiters(id, r, state, why, now)
end

-- A wake-up: the run is this agent's until it parks or ends; its journal comes along.
local function take_run(s, entry, id, f, dead, client, workflow)
  local key = TAG .. 'run:' .. id
  local r = redis.pcall('HMGET', key, 'state', 'entry', 'attempt', 'deaths', 'agent', 'hops', 'traceparent', 'wedged',
    'wedged_at', 'tried', 'committed_at', 'paused', 'rested', 'deadline', 'reread')
  if r.err then return drop(s, entry) end
  if not r[1] and f.payload then
    -- Started by a bare XADD. Anything left under its name is nobody's.
    local home = elsewhere(id, shards)
    if home then
      local own = ARGV[about + 2 * (s - 2) + 1] .. '~' .. entry
      write_dead_letter('inbox', own, f.payload, 'other_shard', 'run of ' .. workflow .. ': ' ..
        misplaced(id, home, own), nil,
        nil, at)
      return drop(s, entry)
    end
    id = unmade(id, entry, ARGV[about + 2 * (s - 2) + 1])
    key = TAG .. 'run:' .. id
    redis.call('DEL', TAG .. 'journal:' .. id, TAG .. 'large:' .. id)
    redis.call('HSET', key, 'state', 'queued', 'capability', workflow, 'version', '1', 'started_at', at)
    note_started(id, KEYS[s])
    append_journal(id, '{"what":"start","life":"' .. life_of(nil, now) .. '","workflow":"' .. workflow ..
      '","version":1,"typed":true,"input":' ..
      f.payload .. ',"at":"' .. at .. '"}')
  elseif r[2] ~= entry or (r[1] ~= 'queued' and r[1] ~= 'running') then
    return drop(s, entry)
  elseif r[1] == 'running' and r[5] ~= dead then
    return
  end
  local deaths = finite(r[4]) or 0
  if r[1] == 'running' then
    -- One that two agents in a row were lost with is tried alone by the next ones; had its turn not come, another run
    -- is to blame.
    if deaths < 2 or r[10] == r[3] then deaths = deaths + 1 end
    redis.call('HSET', key, 'deaths', text(deaths))
    event('run.reclaimed', 'run', id, 'workflow', workflow, 'agent', dead, 'deaths', deaths, 'at', at)
    local wedged = r[8] and r[8] == dead
    if wedged or deaths >= 2 * poison then
      redis.call('HSET', key, 'state', 'stuck', 'error',
        wedged and 'its code did not give way, and ' .. dead .. ' was lost to it [' .. (r[9] or '') .. ']' or
        'its agent died ' .. deaths .. ' times in a row while executing it, and it came no further in between; ' ..
        'at last it was tried alone')
      count_run(id, KEYS[s], nil, 'stuck', now)
      event('run.stuck', 'run', id, 'workflow', workflow, 'at', at)
      return drop(s, entry)
    end
  end
  if r[12] then
    -- It was paused while its agent was at work on it.
    redis.call('HSET', key, 'state', 'paused')
    count_run(id, KEYS[s], r[1], 'paused', now)
    return drop(s, entry)
  end
  if not r[5] and (finite(r[14]) or now + 1) <= now then
    -- Its deadline has passed, and no line of it has run: none shall. The timer of the deadline ends it.
    redis.call('HSET', key, 'state', 'parked')
    count_run(id, KEYS[s], r[1], 'parked', now)
    return drop(s, entry)
  end
  local attempt = (finite(r[3]) or 0) + 1
  redis.call('HSET', key, 'state', 'running', 'agent', me, 'client', client, 'attempt', attempt, 'entry', entry)
  local journal, bytes = inline_journal(id)
  if not journal then
    redis.call('HSET', key, 'state', 'stuck', 'error', 'the key of its journal holds another type')
    count_run(id, KEYS[s], nil, 'stuck', now)
    event('run.stuck', 'run', id, 'workflow', workflow, 'msg', 'the key of its journal holds another type', 'at', at)
    return drop(s, entry)
  end
  -- How much of the journal was read when somebody last committed: what an execution read that was lost is read anew.
  local read = r[5] and (finite(r[15]) or finite(r[11])) or 0
  items[#items + 1] = {s, entry, 'run ' .. id, attempt, (r[6] or '0') .. ' ' .. (r[7] or ''), deaths, journal, read,
    r[13] or ''}
  left = left - 1
  spent = spent + (bytes or 0)
end

-- A queued task of a capability with limits waits in its line until it has what it needs.
local function line_up(s, entry, id, gates)
  local r = fields(redis.call('HGETALL', TAG .. 'task:' .. id))
  if r.to then redis.call('HDEL', TAG .. 'task:' .. id, 'to', 'chosen') end
  if not join_line(id, r, gates, now) then
    bury_task(id, r, 'stream_unusable', 'the key of its line holds another type', now)
  end
  return drop(s, entry)
end

local function take(s, entry, flat, dead)
  if is_bell(flat) then
    -- It has woken this agent, which looks into the line next.
    return ack_and_delete(KEYS[s], {entry})
  end
  local f, size = {}, 0
  for i = 1, #flat, 2 do
    f[flat[i]] = flat[i + 1]
    size = size + #flat[i] + #flat[i + 1]
  end
  local capability = ARGV[about + 2 * (s - 2)]
  local client, workflow, mail
  -- Those of tasks are known from the beginning: this is an inbox, mail, or the wake-ups of a workflow.
  if GATES[capability] == nil then
    client, workflow = string.match(capability, '^run (%S+) (.+)$')
    mail = string.sub(capability, 1, 5) == 'mail '
  end
  if capability == '' and not f.type then capability = f.capability or 'inbox' end
  local id = identity(f, entry, ARGV[about + 2 * (s - 2) + 1])
  if size > BUDGET then
    local why = 'the entry has ' .. size .. ' bytes, ' .. BUDGET ..
      ' are the most that reach an agent; its payload is not kept'
    local named = (client or mail or capability == '') and 'inbox' or capability
    write_dead_letter(named, string.find(id, '[~/]') and id or string.sub(id, 1, 128), '{}', (mail or f.type)
      and 'message_too_large' or 'entry_too_large', why, nil, nil, at)
    event('stream.entry_too_large', 'stream', KEYS[s], 'entry', entry, 'msg', why, 'at', at)
    return drop(s, entry)
  end
  if client then return take_run(s, entry, id, f, dead, client, workflow) end
  if mail or capability == '' then
    items[#items + 1] = {s, entry, '', 0, 0, 0, flat}
    left = left - 1
    spent = spent + size
    return
  end
  local key = TAG .. 'task:' .. id
  local r = try('HMGET', key, 'state', 'entry', 'attempt', 'waiters')
  if r.err and check_permissions(r, 'HGET', key, 'state') then
    write_dead_letter(capability, id, f.payload, 'record_unusable', 'the key of the record holds another type', nil,
      nil, at)
    return drop(s, entry)
  end
  local state, attempt = r[1], (r[3] and finite(r[3]) or 0) + 1
  local gates = gates_of(capability)
  -- A task that never ran has none of these, unless it was in a line; each costs a search through the record.
  local past = (r[3] or gates) and redis.call('HMGET', key, 'failures', 'deaths', 'cancel', 'agent', 'started_at',
    'slots') or NEW
  local deaths = past[2] and finite(past[2]) or 0
  if not state then
    if #flat > WIDEST then
      write_dead_letter(capability, id, f.payload, 'invalid_payload', 'the entry has ' .. #flat / 2 .. ' fields', nil,
        nil, at)
      return drop(s, entry)
    end
    local home = elsewhere(id, shards)
    if home then
      local own = ARGV[about + 2 * (s - 2) + 1] .. '~' .. entry
      write_dead_letter(capability, own, f.payload, 'other_shard', misplaced(id, home, own), nil, nil, at)
      return drop(s, entry)
    end
    id = unmade(id, entry, ARGV[about + 2 * (s - 2) + 1])
    key = TAG .. 'task:' .. id
    adopt(id, f, capability, entry, now)
    watch_deadline(id, f.deadline)
  elseif r[2] ~= entry or (state ~= 'queued' and state ~= 'running') then
    return drop(s, entry)
  elseif state == 'running' and past[4] ~= dead then
    -- It runs already, with somebody who may live: with us, when this claim is asked again since its reply was lost, or
    -- with another, when the group was made anew. The entry stays: its owner settles it, or it is handed back as a
    -- stray.
    return
  end
  if gates and state ~= 'running' and not past[6] then return line_up(s, entry, id, gates) end
  local told = (past ~= NEW or f.run or f.deadline) and {capability = capability, deadline = f.deadline,
    waiters = r[4], run = f.run, step = f.step}
  if past[3] then
    -- Asked to be cancelled in an attempt that could not obey: it died, or failed.
    finish(id, 'cancelled', 'cancelled by ' .. past[3], told)
    return drop(s, entry)
  end
  if state == 'running' then
    local doomed
    deaths, doomed = count_death(id, poison, silent, now)
    event('task.reclaimed', 'task', id, 'capability', capability, 'agent', dead, 'deaths', deaths, 'at', at)
    if doomed then
      told.payload, told.attempt, told.agent, told.slots = f.payload, r[3], dead, past[6]
      bury_task(id, told, 'poison', 'its agent died ' .. deaths .. ' times while running it', now)
      -- Without an owner: were the last one to come back, its own outcome must not look as if it had been recorded.
      redis.call('HDEL', key, 'agent')
      return drop(s, entry)
    end
  end
  if f.run and f.step and redis.pcall('HGET', TAG .. 'run:' .. f.run, 'open ' .. f.step) ~= 'task ' .. id then
    told.run, told.step = nil, nil
    finish(id, 'cancelled', 'its run no longer waits for it', told)
    return drop(s, entry)
  end
  -- A deadline that is no number is the agent's to judge: it makes a dead letter of it.
  if f.deadline and (tonumber(f.deadline) or now + 1) <= now then
    finish(id, 'expired', 'its deadline passed before ' .. (attempt > 1 and 'its next attempt' or
      'it could start'), told)
    return drop(s, entry)
  end
  redis.call('HSET', key, 'state', 'running', 'agent', me, 'attempt', attempt, 'started_at', at)
  if deaths >= 2 then redis.call('HSET', key, 'tried', '0') end
  if attempt > 1 then restart_chunks(id, attempt, r[4], f.run, f.step) end
  if r[4] then tell_watchers(id, r[4], 'running') end
  items[#items + 1] = {s, entry, id, attempt, past[1] and finite(past[1]) or 0, deaths, flat}
  left = left - 1
  spent = spent + size
end

local function delete_dropped(s)
  if gone[s] then ack_and_delete(KEYS[s], gone[s]) end
  gone[s] = nil
end

local function has_line(s) return GATES[ARGV[about + 2 * (s - 2)]] end

-- Moves the entries of the stream `s` up to the bound `last` into the line, oldest first. Other agents have read them
-- and not claimed them yet. Without this, a later entry would overtake them.
local function sort_earlier(s, last)
  delete_dropped(s)
  local found = {}
  while #found < SIFTED do
    local e = newest_unsorted(KEYS[s], last, ARGV[about + 2 * (s - 2) + 1])
    if not e then break end
    found[#found + 1], last = e, '(' .. e[1]
  end
  for n = #found, 1, -1 do take(s, found[n][1], found[n][2]) end
  delete_dropped(s)
end

-- As `take`, for an entry whose predecessors may be with other agents.
local function take_in_order(s, entry, flat, dead)
  if has_line(s) and not is_bell(flat) then sort_earlier(s, '(' .. entry) end
  take(s, entry, flat, dead)
end

-- Streams from which this call has read a task. The entries that it reads next follow without a gap.
local reading = {}

-- Takes the entries read from the stream `s`. Leaves over those that would be too much for one reply.
local function take_all(s, entries)
  for _, e in ipairs(entries) do
    if spent >= BUDGET or left <= 0 then
      over[#over + 1] = s
      over[#over + 1] = e[1]
    elseif reading[s] then
      take(s, e[1], e[2])
    else
      reading[s] = not is_bell(e[2])
      take_in_order(s, e[1], e[2])
    end
  end
end

-- Whether the entry is the wake-up of a run with which an agent was lost before. The one that has it now is silent:
-- where code in C holds its interpreter, it is about to end, and whoever hears that says which run it was. Nobody else
-- is to be lost meanwhile.
local function doubtful(s, entry)
  if string.sub(ARGV[about + 2 * (s - 2)], 1, 4) ~= 'run ' then return false end
  local got = redis.call('XRANGE', KEYS[s], entry, entry)
  local id = got[1] and identity(fields(got[1][2]), entry, ARGV[about + 2 * (s - 2) + 1])
  local deaths = id and redis.pcall('HGET', TAG .. 'run:' .. id, 'deaths')
  return type(deaths) == 'string'
end

local said = orphans > 0 and redis.pcall('HMGET', TAG .. 'sweep', 'grace', 'ahead', 'behind', 'span') or {}
-- As in task_find_orphans. Where the clock was ahead, nothing that was handed out then looks idle before that time has
-- come.
local grace, ahead, behind = finite(said[1]) or 0, finite(said[2]) or 0, finite(said[3]) or 0
local misled = ahead > now and behind <= now - lease
local graced = grace > now and grace <= now + (finite(said[4]) or lease)
for i = orphans_at + 1, orphans_at + 2 * orphans, 2 do
  local s, consumer, idle = tonumber(ARGV[i]), ARGV[i + 1], lease
  local known_gone = s < 0
  if known_gone then s, idle = -s, 0 end
  if misled then idle = 0 end
  -- The grace is for those who may live.
  if left > 0 and (known_gone or not graced) then
    local pending = redis.pcall('XPENDING', KEYS[s], 'agents', 'IDLE', idle, '-', '+', left, consumer)
    for _, p in ipairs(pending.err and {} or pending) do
      if spent >= BUDGET then break end
      if idle == 0 or p[3] >= SILENT * lease or not doubtful(s, p[1]) then
        silent = p[3]
        local got = redis.call('XCLAIM', KEYS[s], 'agents', me, idle, p[1])
        if got[1] and got[1][2] then
          take_in_order(s, p[1], got[1][2], consumer)
        else
          event('stream.entry_lost', 'stream', KEYS[s], 'entry', p[1], 'at', at)
          redis.call('XACK', KEYS[s], 'agents', p[1])
        end
      end
    end
  end
end

for i = 7, 6 + 2 * given, 2 do
  local s, entry = tonumber(ARGV[i]), ARGV[i + 1]
  local p = redis.pcall('XPENDING', KEYS[s], 'agents', entry, entry, 1)
  if not p.err and p[1] and p[1][2] == me and spent >= BUDGET then
    over[#over + 1] = s
    over[#over + 1] = entry
  elseif not p.err and p[1] and p[1][2] == me then
    local got = redis.call('XRANGE', KEYS[s], entry, entry)
    if got[1] then take_in_order(s, entry, got[1][2]) else redis.call('XACK', KEYS[s], 'agents', entry) end
  end
end

-- Few at first: nobody can ask how large entries are without reading them.
local page = 8
-- Reads what is new in the stream `s`: up to `room` entries, though some of them may turn out to be done with: a call
-- has a bound. Returns whether it reached the end of the stream.
local function read_new(s, room)
  local ended = false
  while room > 0 and left > 0 and spent < BUDGET do
    local wanted = math.min(room, page)
    local got = redis.pcall('XREADGROUP', 'GROUP', 'agents', me, 'COUNT', wanted, 'STREAMS', KEYS[s], '>')
    room = room - wanted
    if not (got and got[1] and #got[1][2] == wanted) then room, ended = 0, true end
    if got and got.err then
      if string.find(tostring(got.err), 'NOGROUP') then
        -- The stream or its group went away: data was lost or deleted. Begin again at its first entry, and say so.
        -- An inbox that was drained while its agent seemed dead is listed again, or nobody would drain it the next
        -- time.
        local capability = ARGV[about + 2 * (s - 2)]
        if string.sub(capability, 1, 4) == 'run ' then
          redis.call('XGROUP', 'CREATE', KEYS[s], 'agents', '0', 'MKSTREAM')
        else
          create_stream(KEYS[s], capability, (capability == '' or string.sub(capability, 1, 5) == 'mail ') and me, now)
        end
        event('stream.group_recreated', 'stream', KEYS[s], 'at', at)
      else
        -- Not a stream any more. The others go on.
        event('stream.unusable', 'stream', KEYS[s], 'msg', tostring(got.err), 'at', at)
      end
    elseif got and got[1] then
      take_all(s, got[1][2])
      page = math.min(2 * page, 512)
    end
  end
  return ended
end

-- Gives entries to the next ones in the line of `queue`, as many as may begin, and takes them. One that turns out to be
-- done with leaves its slots to others: hence once more, until nobody may begin.
local function call_up(s, queue, gates)
  local called
  repeat
    called = 0
    local bytes = 0
    while called < left and spent + bytes < BUDGET do
      local id, r = next_in_line(queue, gates, true, now)
      if not id then break end
      called, bytes = called + 1, bytes + #(r.payload or '')
      put_entry(id, r, now)
    end
    if called > 0 then read_new(s, SIFTED) end
  until called == 0 or left <= 0 or spent >= BUDGET
  RUNG[queue], OPENED = nil, {}
  -- Others may have a turn: the next agent is woken.
  if left <= 0 or spent >= BUDGET then
    if next_in_line(queue, gates, false, now) then ring(queue, now) end
  elseif gates == 'over' and #(soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0) or {}) == 0 then
    no_more_lines(queue)
  end
end

for s = 2, #KEYS do
  local capability = ARGV[about + 2 * (s - 2)]
  local gates = GATES[capability]
  if not gates then
    read_new(s, left)
  else
    local queue = string.sub(KEYS[s], #TAG + 7)
    -- This agent looks into the line itself.
    RUNG[queue] = true
    local ended = read_new(s, SIFTED)
    if ended and left > 0 and spent < BUDGET then sort_earlier(s, '+') end
    if ended or left <= 0 or spent >= BUDGET then
      reading[s] = true
      call_up(s, queue, gates)
    else
      -- The next claim continues to sort. An entry added for a start now would stand behind the unsorted ones.
      delete_dropped(s)
      RUNG[queue] = nil
      ring(queue, now)
    end
  end
end

for s, entries in pairs(gone) do ack_and_delete(KEYS[s], entries) end
return {items, skipped, over, opens and text(math.max(0, opens - now)) or '', LETTERS}
