-- Chooses the next task of a wait queue that its limits admit, and takes its slots and tokens.
-- Uses limits, buckets, tickets

-- The earliest time, in ms, at which a rate limit or pause will admit a task.
local opens

-- The bucket that blocks the task `id`, whether it is a per-key bucket, and when it opens. All limits are checked
-- before any is taken, so a waiting task holds no slot or token. Only an agent that could `begin` the task takes part
-- in the turns between queues.
local function blocking_bucket(queue, gates, id, task, begin, now)
  local blocking, per_key, opens_at, urgent
  local awaited = {}
  for name in names_of(gates) do
    local limit, bucket = limit_of(name), bucket_of(name, task)
    local at = begin and turn_at(limit, bucket, queue, id, cost_of(task), now)
      or room_at(limit, bucket, id, cost_of(task), now, 0, 0)
    if at > 0 and (not blocking or not per_key and (limit.each or at > opens_at)) then
      blocking, per_key, opens_at = bucket, limit.each, at
    end
    if has_ticket(bucket, queue) then
      if at > 0 then awaited[#awaited + 1] = bucket else urgent = true end
    end
  end
  if not (begin and blocking) then return blocking, per_key, opens_at end
  -- A task that still waits for one limit takes no ticket at another, because it could not use that turn.
  for _, bucket in ipairs(awaited[1] and awaited or {blocking}) do
    take_ticket(bucket, queue, id, cost_of(task), urgent, now)
  end
  return blocking, per_key, opens_at
end

-- Takes a slot and the tokens of each limit for a starting task. `put_entry` stores `task.slots`.
local function take_slots(queue, gates, id, task, now)
  local held = {}
  for name in names_of(gates) do
    local limit, bucket = limit_of(name), bucket_of(name, task)
    held[#held + 1] = bucket
    local added = redis.call('SADD', TAG .. 'slots:' .. bucket, id)
    if USED[bucket] then USED[bucket] = USED[bucket] + added end
    if limit.each then redis.call('SADD', TAG .. 'slots:' .. name, id) end
    take_tokens(limit, bucket, cost_of(task), now)
    use_turn(bucket, queue, now)
  end
  task.slots = table.concat(held, ' ')
  if task.missed_turns then redis.call('HDEL', TAG .. 'task:' .. id, 'missed_turns') end
end

-- Returns the ID and record of the next task that may start. If `begin` is set, also removes the task from the wait
-- queue and takes its slots and tokens. A key blocked by a per-key limit is set aside until that limit opens.
local function next_in_line(queue, gates, begin, now)
  for _ = 1, 1000 do
    local first = soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {}
    local key, turn = first[1], finite(first[2])
    if not turn then return nil end
    local _, id, member = first_of(queue, key)
    local task = id and fields(soft('HGETALL', TAG .. 'task:' .. id) or {}) or {}
    if task.state == 'queued' and task.entry == '' then
      local bucket, per_key, at = blocking_bucket(queue, gates, id, task, begin, now)
      if not bucket then
        if begin then
          remove_from_line(queue, key, member)
          set_turn(queue, gates, key, turn)
          take_slots(queue, gates, id, task, now)
        end
        return id, task
      end
      OPENED[bucket] = nil
      if at < math.huge then
        -- A little late, so that a fast rate does not wake agents for each token.
        at = math.max(at, now + 5)
        redis.call('ZADD', TAG .. 'due', 'LT', text(math.ceil(at)), 'limit ' .. bucket)
        opens = math.min(opens or at, at)
      end
      if not per_key then return nil end
      redis.call('ZADD', TAG .. 'turns:' .. queue, 'inf', key)
    else
      -- The key has no waiting task, or the record was deleted.
      if member then remove_from_line(queue, key, member) end
      set_turn(queue, gates, key, turn)
    end
  end
  RUNG[queue] = nil
  ring_bell(queue, now)
end
