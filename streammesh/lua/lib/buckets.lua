-- The capacity of a bucket, which is a limit or one key of a per-key limit: its slots, its tokens and its pause.
-- Uses limits

-- `rate:<bucket>` is the time at which the bucket is full again, as in the generic cell rate algorithm.
-- `rate:~state:<bucket>` has the rest. Its first line is `<paused until> <gap> <counted at> <round>`. `gap` is
-- the ms per token that `rate:<bucket>` was computed with at the time `counted at`, and 0 for a shared limit. Each
-- further line is a ticket (see lib/tickets): `<queue> <turn> <cost> <held until> <task>`.
local FULL_AT, BUCKETS = {}, {}
-- How long tickets are kept in a bucket that nothing changes, in ms.
local TICKET_TTL = 86400000

local function bucket_state(bucket)
  if BUCKETS[bucket] then return BUCKETS[bucket] end
  local stored = soft('GET', TAG .. 'rate:~state:' .. bucket) or ''
  local paused, gap, counted, round = string.match(stored, '^(%S+) (%S+) (%S+) (%S+)')
  local state = {paused = finite(paused or '') or 0, gap = finite(gap or '') or 0, counted = finite(counted or '') or 0,
    round = finite(round or '') or 0, tickets = {}}
  for queue, turn, cost, held, task in string.gmatch(stored, '\n(%S+) (%d+) (%S+) (%d+) (%S+)') do
    state.tickets[queue] = {queue = queue, turn = tonumber(turn), cost = finite(cost) or 1, held = tonumber(held),
      task = task}
  end
  BUCKETS[bucket] = state
  return state
end

local function save_bucket(bucket, now)
  local state = BUCKETS[bucket]
  local lines = {string.format('%.0f %.17g %.0f %.0f', state.paused, state.gap, state.counted, state.round)}
  for queue, ticket in pairs(state.tickets) do
    lines[#lines + 1] = string.format('%s %.0f %.12g %.0f %s', queue, ticket.turn, ticket.cost,
      ticket.held, ticket.task)
  end
  local needed = math.max(now, state.paused, (state.gap > 0 or lines[2]) and FULL_AT[bucket] or 0) - now
  if lines[2] then needed = needed + TICKET_TTL end
  if needed > 0 then
    redis.call('SET', TAG .. 'rate:~state:' .. bucket, table.concat(lines, '\n'), 'PX', text(needed + 1000))
  else
    redis.call('DEL', TAG .. 'rate:~state:' .. bucket)
  end
end

local function set_full_at(limit, bucket, full, now)
  local state = bucket_state(bucket)
  -- A pause ends with one token, so that no burst follows it.
  if state.paused > now then full = math.max(full, state.paused + (limit.burst - 1) * limit.gap) end
  FULL_AT[bucket] = full
  if full > now then
    redis.call('SET', TAG .. 'rate:' .. bucket, string.format('%.3f', full), 'PX', text(full - now + 1000))
  else
    redis.call('DEL', TAG .. 'rate:' .. bucket)
  end
  if limit.each then
    state.gap, state.counted = limit.gap, now
    save_bucket(bucket, now)
  end
end

-- If the limit's rate is faster than `old_gap`, refills the tokens that were missing at the time `since` at that rate.
local function speed_up(limit, bucket, old_gap, since, now)
  if old_gap <= limit.gap then return end
  local full = finite(redis.call('GET', TAG .. 'rate:' .. bucket)) or 0
  set_full_at(limit, bucket, since + math.max(0, full - since) * limit.gap / old_gap, now)
end

local function full_at(limit, bucket, now)
  -- The buckets of a per-key limit cannot be listed when its rate changes, so each is converted at its next use.
  if limit.each and not FULL_AT[bucket] then
    local state = bucket_state(bucket)
    speed_up(limit, bucket, state.gap, state.counted, now)
  end
  FULL_AT[bucket] = FULL_AT[bucket] or finite(redis.call('GET', TAG .. 'rate:' .. bucket)) or 0
  return FULL_AT[bucket]
end

-- Takes `count` tokens. A negative count refunds them.
local function take_tokens(limit, bucket, count, now)
  if limit.gap > 0 then
    set_full_at(limit, bucket, math.max(now, full_at(limit, bucket, now)) + count * limit.gap, now)
  end
end

-- Lets no task start before the time `till`.
local function pause_bucket(limit, bucket, till, now)
  local full, state = full_at(limit, bucket, now), bucket_state(bucket)
  state.paused = math.max(state.paused, till)
  set_full_at(limit, bucket, full, now)
  save_bucket(bucket, now)
end

local function slots_used(bucket)
  USED[bucket] = USED[bucket] or redis.call('SCARD', TAG .. 'slots:' .. bucket)
  return USED[bucket]
end

local function has_slot(bucket, id) return redis.call('SISMEMBER', TAG .. 'slots:' .. bucket, id) == 1 end

local function cost_of(task) return math.max(0, finite(task.cost) or 1) end

-- Refunds the tokens that a task took `age` ms ago. Those that have been refilled since may be in use again.
local function refund_tokens(task, age, now)
  for bucket in string.gmatch(task.slots, '%S+') do
    local limit = limit_of(string.match(bucket, '^[^:]+'))
    local count = limit.gap > 0 and cost_of(task) - math.max(0, age) / limit.gap or 0
    if count > 0 then
      take_tokens(limit, bucket, -count, now)
      open_bucket(bucket, now)
    end
  end
end

-- When `bucket` has room for the task `id`: 0 for now, `inf` if time alone does not make room. `slots` and `tokens`
-- are reserved for other tasks.
local function room_at(limit, bucket, id, cost, now, slots, tokens)
  -- This also stops a task in strict order, which keeps its slot between attempts.
  if limit.concurrency == 0 then return math.huge end
  while limit.concurrency and slots_used(bucket) + slots >= limit.concurrency and not has_slot(bucket, id) do
    -- A record that was deleted by hand leaves its slot behind. Each call checks one holder.
    local holder = redis.call('SRANDMEMBER', TAG .. 'slots:' .. bucket)
    if not holder or redis.call('EXISTS', TAG .. 'task:' .. holder) == 1 then return math.huge end
    drop_slot(bucket, holder)
  end
  -- A task that costs more than the burst starts when the bucket is full.
  local spare = limit.burst - tokens - math.min(cost, limit.burst)
  if spare < 0 and limit.gap > 0 then return math.huge end
  local at = math.max(full_at(limit, bucket, now) - spare * limit.gap, bucket_state(bucket).paused)
  return at > now + 0.001 and at or 0
end
