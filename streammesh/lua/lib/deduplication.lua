-- Tasks of which there is one at a time (`unique`), and those that wait until no more of them come (`debounce`).
-- Uses journal, deadlines, runaway_limits, tasks, enqueue, debounce_order

-- The key `unique:<capability>:<key>` says which task has it, and until when that one keeps it after it has succeeded.
-- Who comes next looks at the record of that task: one that has ended, or is gone, holds nobody back. So no key stays
-- locked, whatever happens to the task, to its agent or to its client.

-- The names of `extra`, a flat list of pairs without its first one, with `word` on the list of waiters.
local function with_waiter(extra, word)
  local pairs = {unpack(extra, 3)}
  for j = 1, #pairs, 2 do
    if pairs[j] == 'waiters' then
      pairs[j + 1] = pairs[j + 1] .. ' ' .. word
      return pairs
    end
  end
  pairs[#pairs + 1] = 'waiters'
  pairs[#pairs + 1] = word
  return pairs
end

-- The task that has the key `name`, where it holds back another one.
local function holder_of(name, until_started, now)
  local id, kept = string.match(soft('GET', name) or '', '^(%S+) (%d+)$')
  if not id then return nil end
  local r = soft('HMGET', TAG .. 'task:' .. id, 'state', 'attempt') or {}
  local open = r[1] == 'queued' or r[1] == 'delayed' or r[1] == 'running'
  return (open and not (until_started and r[2]) or tonumber(kept) > now) and id or nil
end

local function enqueue_unique(stream, kind, capability, id, payload, when, extra, now, at)
  local word = capability .. ':' .. string.match(extra[2], '%S+$')
  local lasts, within, act = string.match(extra[2], '^(%a+) (%d+) (%a+) ')
  local name = TAG .. 'unique:' .. word
  -- An id that is known is asked for again: the answer is as for any other task.
  local holder = redis.call('EXISTS', TAG .. 'task:' .. id) == 0 and holder_of(name, lasts == 'started', now)
  if holder and act ~= 'replace' then return 'unique ' .. holder, kind end
  local pairs, verdict = with_waiter(extra, 'unique=' .. word), nil
  -- Of a capability with limits: a key that is asked for again and again would never have its turn.
  local place = holder and soft('HGET', TAG .. 'task:' .. holder, 'place')
  if place then
    pairs[#pairs + 1] = 'place'
    pairs[#pairs + 1] = place
  end
  verdict, kind = enqueue(stream, kind, capability, id, payload, when, pairs, now, at)
  if verdict ~= 'ok' then return verdict, kind end
  redis.call('SET', name, id .. ' ' .. (within == '0' and within or text(now + tonumber(within))))
  local word = holder and cancel_task(holder, id .. ', which takes its place', '3600000', now)
  local agent = string.match(word or '', '^running (.*)$')
  return agent and 'replaced ' .. holder .. ' ' .. agent or 'ok', kind
end

-- Both payloads are an object with one list under the same name: that object with both lists in one. Else nothing.
local function joined_lists(old, new)
  local head = string.match(new, '^{"[%w_]+":%[')
  if not head or string.sub(old, 1, #head) ~= head then return nil end
  local first, second = string.sub(old, #head + 1, -3), string.sub(new, #head + 1, -3)
  return head .. first .. (first ~= '' and second ~= '' and ',' or '') .. second .. ']}'
end

-- The longest payload that an agent takes; and about a thousand ids of those that have come together.
local LARGEST, MOST_IDS = 1048576, 24000

-- Record fields that describe the call, apart from its headers.
local CALL_FIELDS = {priority = true, to = true, chosen = true, key = true, cost = true, correlation = true,
  causation = true, hops = true, via = true, traceparent = true, by = true}

local function belongs_to_call(name) return CALL_FIELDS[name] or string.sub(name, 1, 7) == 'header.' end

-- Replaces the headers and options in the record `r`, stored at `key`, with those in the flat list `extra`.
local function replace_call(key, r, extra)
  for name in pairs(r) do
    if belongs_to_call(name) then redis.call('HDEL', key, name) end
  end
  for j = 1, #extra, 2 do
    if belongs_to_call(extra[j]) then redis.call('HSET', key, extra[j], extra[j + 1]) end
  end
end

-- Merges the call `id` into the waiting task `first` with the record `r`, and returns the verdict. Returns nothing if
-- the lists cannot be joined: `first` is then due immediately.
local function merge_call(first, r, id, payload, extra, due, collect, now)
  local key, deadline = TAG .. 'task:' .. first, nil
  for j = 1, #extra, 2 do
    if extra[j] == 'deadline' then deadline = earliest(extra[j + 1], now) end
  end
  if deadline and due >= tonumber(deadline) then return 'refused due ' .. text(due - tonumber(deadline)) end
  if collect then payload = joined_lists(r.payload, payload) end
  local fits, ids = payload and #payload <= LARGEST, (r.joined or '') .. ' ' .. id
  if not fits or collect and #ids > MOST_IDS then due = now end
  if not soft('ZADD', TAG .. 'due', text(due), 'task:' .. first) then return 'unusable ' .. TAG .. 'due' end
  redis.call('HSET', key, 'due', text(due), 'delay', text(due - now))
  if not fits then return nil end
  redis.call('HSET', key, 'payload', payload)
  replace_call(key, r, extra)
  if collect then redis.call('HSET', key, 'joined', ids) end
  unwatch_deadline(first, r.deadline)
  if deadline then redis.call('HSET', key, 'deadline', deadline) else redis.call('HDEL', key, 'deadline') end
  watch_deadline(first, deadline)
  return 'debounced ' .. first
end

-- The key `debounce:<capability>:<key>` names the newest unfinished task, and the time of its first call.
local function enqueue_debounced(stream, kind, capability, id, payload, extra, now, at)
  local wait, longest, collect, key = string.match(extra[2], '^(%d+) (%d+) (%d) (%S+)$')
  local name = capability .. ':' .. key
  wait, longest, collect = tonumber(wait), tonumber(longest), collect == '1'
  local first, since = string.match(soft('GET', TAG .. 'debounce:' .. name) or '', '^(%S+) (%d+)$')
  -- The client sends a call again if the reply was lost.
  if first == id or first and is_unfinished(id) then return 'ok', kind end
  local r = fields(first and soft('HGETALL', TAG .. 'task:' .. first) or {})
  if string.find((r.joined or '') .. ' ', ' ' .. id .. ' ', 1, true) then return 'debounced ' .. first, kind end
  local options, verdict = {unpack(extra, 3)}, nil
  if r.state == 'delayed' and not r.attempt and #(r.joined or '') <= MOST_IDS then
    local due = now + wait
    if longest > 0 then due = math.max(now, math.min(due, tonumber(since) + longest)) end
    verdict = merge_call(first, r, id, payload, options, due, collect, now)
    if verdict then
      join_debounce(name, first)
      redis.call('PEXPIRE', TAG .. 'debounce:' .. name, text(wait + DEBOUNCE_TTL))
      return verdict, kind
    end
  end
  verdict, kind = enqueue(stream, kind, capability, id, payload, '+' .. text(wait), options, now, at)
  if verdict == 'ok' then append_debounced(name, id, first, wait, now) end
  return verdict, kind
end

-- As `enqueue`, also for a task whose first pair in `extra` is `unique` or `debounce`. Then it may return
-- 'unique <id>': that one is there already, and nothing changed; 'debounced <id>': it was given to that one, which
-- waits; 'replaced <id> <agent>': it is enqueued, and that agent is to stop the one before it.
local function deduplicate(stream, kind, capability, id, payload, when, extra, now, at)
  if extra[1] == 'unique' then
    return enqueue_unique(stream, kind, capability, id, payload, when, extra, now, at)
  end
  if extra[1] == 'debounce' then return enqueue_debounced(stream, kind, capability, id, payload, extra, now, at) end
  return enqueue(stream, kind, capability, id, payload, when, extra, now, at)
end

-- The command `path` of the run `run` waits for the task `id`, which was there before.
local function wait_for_task(run, path, id, now)
  local key = TAG .. 'task:' .. id
  redis.call('HSET', TAG .. 'run:' .. run, 'open ' .. path, 'task ' .. id)
  local r = soft('HMGET', key, 'state', 'result', 'error', 'waiters') or {}
  if r[1] == 'queued' or r[1] == 'delayed' or r[1] == 'running' then
    redis.call('HSET', key, 'waiters', (r[4] and r[4] .. ' ' or '') .. 'run=' .. run .. '=' .. path)
  else
    tell_run(run, path, outcome(path, r[1] or 'dead', r[1] == 'succeeded' and r[2] or r[3] or 'task ' .. id ..
      ' has its key, and its record is not kept any more', iso(now)), now)
  end
end
