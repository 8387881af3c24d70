-- Which task of a line may begin now: its limits are asked, and it takes what it needs of them.
-- Uses limits, buckets, tickets

-- When the first of the gates opens that time alone will open, ms.
local opens

-- The bucket that blocks the task `id`, whether it is a per-key bucket, and when it opens. All limits are checked
-- before any is taken, so a waiting task holds no slot or token. Only an agent that could `begin` the task takes part
-- in the turns between queues.
local function refusal(queue, gates, id, r, begin, now)
  local blocking, own, opens_at, urgent
  local awaited = {}
  for name in names_of(gates) do
    local l, bucket = limit_of(name), bucket_of(name, r)
    local at = begin and turn_at(l, bucket, queue, id, cost_of(r), now) or room_at(l, bucket, id, cost_of(r), now, 0, 0)
    if at > 0 and (not blocking or not own and (l.each or at > opens_at)) then
      blocking, own, opens_at = bucket, l.each, at
    end
    if has_ticket(bucket, queue) then
      if at > 0 then awaited[#awaited + 1] = bucket else urgent = true end
    end
  end
  if not (begin and blocking) then return blocking, own, opens_at end
  -- A task that still waits for one limit takes no ticket at another, because it could not use that turn.
  for _, bucket in ipairs(awaited[1] and awaited or {blocking}) do
    take_ticket(bucket, queue, id, cost_of(r), urgent, now)
  end
  return blocking, own, opens_at
end

-- The task `id` starts: it takes a slot and the tokens of each of its limits. `put_entry` stores `r.slots`.
local function take_slots(queue, gates, id, r, now)
  local held = {}
  for name in names_of(gates) do
    local l, bucket = limit_of(name), bucket_of(name, r)
    held[#held + 1] = bucket
    local added = redis.call('SADD', TAG .. 'slots:' .. bucket, id)
    if USED[bucket] then USED[bucket] = USED[bucket] + added end
    if l.each then redis.call('SADD', TAG .. 'slots:' .. name, id) end
    take_tokens(l, bucket, cost_of(r), now)
    use_turn(bucket, queue, now)
  end
  r.slots = table.concat(held, ' ')
  if r.missed_turns then redis.call('HDEL', TAG .. 'task:' .. id, 'missed_turns') end
end

-- The next task of a line that may begin now: id and record. Where it is to `begin`, it has left the line with what it
-- needs of its limits. Keys that a limit of their own holds back are set aside until that opens.
local function next_in_line(queue, gates, begin, now)
  for _ = 1, 1000 do
    local first = soft('ZRANGE', TAG .. 'turns:' .. queue, 0, 0, 'WITHSCORES') or {}
    local key, turn = first[1], finite(first[2])
    if not turn then return nil end
    local _, id, member = first_of(queue, key)
    local r = id and fields(soft('HGETALL', TAG .. 'task:' .. id) or {}) or {}
    if r.state == 'queued' and r.entry == '' then
      local bucket, own, at = refusal(queue, gates, id, r, begin, now)
      if not bucket then
        if begin then
          remove(queue, key, member)
          set_turn(queue, gates, key, turn)
          take_slots(queue, gates, id, r, now)
        end
        return id, r
      end
      OPENED[bucket] = nil
      if at < math.huge then
        -- A little late, so that a fast rate does not wake agents for each token.
        at = math.max(at, now + 5)
        redis.call('ZADD', TAG .. 'due', 'LT', text(math.ceil(at)), 'limit ' .. bucket)
        opens = math.min(opens or at, at)
      end
      if not own then return nil end
      redis.call('ZADD', TAG .. 'turns:' .. queue, 'inf', key)
    else
      -- Nothing waits under that key, or somebody deleted the record.
      if member then remove(queue, key, member) end
      set_turn(queue, gates, key, turn)
    end
  end
  RUNG[queue] = nil
  ring(queue, now)
end
