-- Applies changed limits to existing runs, and frees the slots of runs that vanished. Each call does a bounded amount
-- of work and stores its position, so any agent can continue.
-- Uses run_lines, run_limits

-- Returns the first entry of a workflow's wake-up stream after `cursor`, or nil.
local function next_queued(workflow, cursor)
  local entry = (soft('XRANGE', TAG .. 'runs:' .. workflow, '(' .. cursor, '+', 'COUNT', '1') or {})[1]
  if not entry then return nil end
  local id = fields(entry[2]).id
  local run = id and soft('HMGET', TAG .. 'run:' .. id, 'entry', 'arrival') or {}
  return {entry = entry[1], id = run[1] == entry[1] and id, ms = tonumber(string.match(entry[1], '^%d+')),
    arrival = finite(run[2]) or 0}
end

-- Lines up at most `most` of the runs that were queued before their workflow had limits, oldest first across all
-- workflows. Returns true if more may remain.
local function line_up_backlog(most, now)
  local key, heads = limits_key('backlog'), {}
  local cursors = fields(soft('HGETALL', key) or {})
  if not next(cursors) then return false end
  for workflow, cursor in pairs(cursors) do heads[workflow] = next_queued(workflow, cursor) end
  for _ = 1, most do
    local workflow, first = next(heads)
    if not first then
      redis.call('DEL', key)
      return false
    end
    for other, head in pairs(heads) do
      if head.ms < first.ms or head.ms == first.ms and head.arrival < first.arrival then
        workflow, first = other, head
      end
    end
    if first.id then
      adopt_key(first.id)
      reconsider_run(first.id, now)
    end
    redis.call('HSET', key, workflow, first.entry)
    heads[workflow] = next_queued(workflow, first.entry)
  end
  return true
end

local function line_after(bucket)
  local from = bucket and '(' .. bucket or '-'
  return (soft('ZRANGE', limits_key('lines'), from, '+', 'BYLEX', 'LIMIT', '0', '1') or {})[1]
end

-- Visits about `most` runs in the lines, from `cursor`, and fills free slots. The walk 'holders' only removes holders
-- that have vanished. The walk 'review' also applies the current limits to each run. Returns true if more remain.
local function walk_lines(walk, cursor, most, now)
  local bucket, from = string.match(cursor or '', '^(%S+) (%S+)$')
  if not bucket then bucket, from = line_after(), '-inf' end
  while bucket and most > 0 do
    local page = soft('ZRANGE', line_key(bucket), from, walk == 'review' and '+inf' or '0', 'BYSCORE', 'LIMIT', '0',
      text(most), 'WITHSCORES') or {}
    local freed, finished = {bucket}, #page < 2 * most
    for n = 1, #page, 2 do
      local run = member_of_line(bucket, page[n])
      if not run then
        take_out_of_line(bucket, page[n])
      elseif walk == 'review' then
        move_up(run, now, freed)
      end
      from = '(' .. text(tonumber(page[n + 1]))
    end
    if #page == 0 and redis.call('EXISTS', line_key(bucket)) == 0 then soft('ZREM', limits_key('lines'), bucket) end
    local moved = fill_slots(freed, now)
    most = most - math.max(1, #page / 2 + moved)
    if finished and moved == 0 then bucket, from = line_after(bucket), '-inf' end
  end
  if bucket then
    soft('HSET', limits_key('state'), walk, bucket .. ' ' .. from)
  elseif cursor then
    soft('HDEL', limits_key('state'), walk)
  end
  return bucket ~= nil
end

local function start_review() soft('HSET', limits_key('state'), 'review', '') end

-- Continues to apply changed limits. Returns true if more work remains.
local function apply_limit_changes(now)
  local cursor = soft('HGET', limits_key('state'), 'review')
  return cursor and walk_lines('review', cursor, 200, now) or line_up_backlog(200, now)
end

-- The periodic check, at most once in `interval_ms`. Its cost does not depend on the number of runs or keys.
local function check_lines(interval_ms, now)
  if redis.call('EXISTS', limits_key('lines'), limits_key('backlog')) == 0 then return end
  local state = soft('HMGET', limits_key('state'), 'checked', 'holders') or {}
  if math.abs(now - (finite(state[1]) or 0)) < interval_ms then return end
  soft('HSET', limits_key('state'), 'checked', text(now))
  apply_limit_changes(now)
  walk_lines('holders', state[2], 50, now)
end

-- Restarts the walks whose position contains the key of an erased run.
local function forget_limit_key(limit_key)
  for _, walk in ipairs({'review', 'holders'}) do
    if string.find(soft('HGET', limits_key('state'), walk) or '', ':' .. limit_key .. ' ', 1, true) then
      redis.call('HSET', limits_key('state'), walk, '')
    end
  end
end
