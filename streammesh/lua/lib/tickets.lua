-- Shares a bucket between the queues that wait for it, so that no priority, capability or costly task starves.
-- Uses limits, buckets

-- A queue that a bucket turns away gets a ticket. Its turn is one stride after the turn of the last start, as in
-- self-clocked fair queueing. A task starts only if that leaves room for all tickets with an earlier turn.
--
-- A queue may be unable to use its turn: its agents are gone or busy, or another limit blocks its task. The room is
-- therefore held for a limited time. That time doubles with each turn that the task misses (`missed_turns` in its
-- record), so that the task eventually has all its limits and an agent at the same time.

-- High, normal and low priority start 6, 3 and 1 of 10 tasks.
local STRIDES = {high = 2, normal = 4, low = 12}
local SHORTEST_HOLD, LONGEST_HOLD = 250, 300000

local function turn_of(state, queue)
  local ticket = state.tickets[queue]
  if ticket then return ticket.turn end
  return state.round + (STRIDES[string.match(queue, ':(%a+)$') or ''] or STRIDES.normal)
end

local function goes_first(a, b) return a.turn < b.turn or a.turn == b.turn and a.queue < b.queue end

local function has_ticket(bucket, queue) return bucket_state(bucket).tickets[queue] ~= nil end

-- Gives `queue` a ticket for its task `id`. A queue that has a ticket keeps its turn. An `urgent` task has its turn at
-- another limit, which is idle meanwhile, so it gets the next turn here.
local function take_ticket(bucket, queue, id, cost, urgent, now)
  local state = bucket_state(bucket)
  local old, turn = state.tickets[queue], turn_of(state, queue)
  if urgent then turn = math.min(turn, state.round + 1) end
  if old and old.task == id and old.held == 0 and old.turn == turn then return end
  state.tickets[queue] = {queue = queue, turn = turn, cost = cost, held = 0, task = id}
  save_bucket(bucket, now)
end

local function wake_bucket(bucket, now)
  OPENED[bucket] = nil
  open_bucket(bucket, now)
end

-- A task of `queue` starts.
local function use_turn(bucket, queue, now)
  local state = bucket_state(bucket)
  if not next(state.tickets) then return end
  local ticket = state.tickets[queue]
  state.round = math.max(state.round, turn_of(state, queue))
  state.tickets[queue] = nil
  save_bucket(bucket, now)
  -- Other queues may have been turned away only because of this ticket.
  if ticket and ticket.held > 0 then wake_bucket(bucket, now) end
end

-- Whether a limit other than `bucket` blocks the task.
local function blocked_elsewhere(bucket, id, task, now)
  for name in names_of(gates_of(task.capability) or '') do
    local other = bucket_of(name, task)
    if other ~= bucket and room_at(limit_of(name), other, id, cost_of(task), now, 0, 0) > 0 then return true end
  end
  return false
end

-- How long room may be held for `ticket`, in ms. Removes the ticket and returns nothing if it no longer counts.
local function hold_time(bucket, ticket, now)
  local key = TAG .. 'task:' .. ticket.task
  local got = soft('HMGET', key, 'state', 'entry', 'missed_turns', 'capability', 'key', 'cost') or {}
  local missed, task = finite(got[3] or '') or 0, {capability = got[4], key = got[5], cost = got[6]}
  if got[1] == 'queued' and got[2] == '' and not soft('HGET', TAG .. 'cap:' .. task.capability, 'paused') then
    local expired = ticket.held > 0 and ticket.held <= now
    -- Capacity is not left idle for a blocked task until that task has missed a turn.
    if not expired and (missed > 0 or not blocked_elsewhere(bucket, ticket.task, task, now)) then
      return math.min(SHORTEST_HOLD * 2 ^ missed, LONGEST_HOLD)
    end
    redis.call('HSET', key, 'missed_turns', text(missed + 1))
  end
  bucket_state(bucket).tickets[ticket.queue] = nil
  save_bucket(bucket, now)
end

-- As `room_at`, but earlier tickets are served first.
local function turn_at(limit, bucket, queue, id, cost, now)
  local at, state = room_at(limit, bucket, id, cost, now, 0, 0), bucket_state(bucket)
  -- A task in strict order keeps its slot between attempts, so all tickets wait for that task.
  if at > 0 or not next(state.tickets) or has_slot(bucket, id) then return at end
  local mine, earlier = {queue = queue, turn = turn_of(state, queue)}, {}
  for _, ticket in pairs(state.tickets) do
    if goes_first(ticket, mine) then earlier[#earlier + 1] = ticket end
  end
  table.sort(earlier, goes_first)
  local slots, tokens, released = 0, 0, math.huge
  for _, ticket in ipairs(earlier) do
    local hold = hold_time(bucket, ticket, now)
    if hold then
      at = room_at(limit, bucket, ticket.task, ticket.cost, now, slots, tokens)
      if at > 0 then return math.min(at, released) end
      if ticket.held == 0 then
        ticket.held = now + hold
        save_bucket(bucket, now)
        wake_bucket(bucket, now)
      end
      slots, tokens, released = slots + 1, tokens + math.min(ticket.cost, limit.burst), math.min(released, ticket.held)
    end
  end
  return math.min(room_at(limit, bucket, id, cost, now, slots, tokens), released)
end
