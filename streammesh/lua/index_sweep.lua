#!lua flags=allow-oom
-- Does a bounded amount of index maintenance: removes the entries of expired records, and indexes what earlier releases
-- wrote. It also queues finished runs that the archive has missed. `tally:~index` holds the progress.
-- Uses record_index, index_gaps, newest_entries, archive_queue
-- KEYS 1 prefix of the shard
-- ARGV 1 approximate number of records for each job  2 minimum ms since any agent's last sweep
-- Returns 1 if urgent work remains, otherwise 0
-- Called by inspection.index_sweep.sweep_indexes
local now = clock()
local progress_key = TAG .. 'tally:~index'
local progress = fields(redis.call('HGETALL', progress_key))
if math.abs(now - (finite(progress.swept) or 0)) < tonumber(ARGV[2]) then return 0 end
local batch = tonumber(ARGV[1])
local urgent = false
local archiving = redis.call('EXISTS', archive_state()) == 1

-- Indexes a run unless it is in the right group already.
local function check_run(id)
  if archiving then queue_if_missed(id, now) end
  local run = see('HMGET', TAG .. 'run:' .. id, 'state', 'started_at', 'capability', 'version') or {}
  local group_key = index_key(index_group(run[1]), versioned_name(run[3], run[4]))
  if not run[1] or not see('ZSCORE', group_key, index_time(run[2]) .. ' ' .. id) then index_run(id, now) end
end

local function check_task(id)
  local key = TAG .. 'task:' .. id
  local flat = (see('HSCAN', key, '0', 'MATCH', 'header.*', 'COUNT', 1000) or {})[2] or {}
  if flat[1] then index_task(id, redis.call('HGET', key, 'enqueued_at'), header_digests(flat, 1, #flat), now) end
end

local function remove_expired(kind)
  local expiry = index_key(kind, 'expiry')
  local ids = see('ZRANGE', expiry, '-inf', text(now), 'BYSCORE', 'LIMIT', 0, batch) or {}
  for _, id in ipairs(ids) do
    local ttl = redis.call('PTTL', TAG .. kind .. ':' .. id)
    if ttl == -2 then
      remove_from_index(kind, id)
      redis.call('ZREM', expiry, id)
    else
      redis.call('ZADD', expiry, text(now + (ttl < 0 and 3600000 or ttl + 1)), id)
    end
  end
  urgent = urgent or #ids == batch
end

local starts_left, ends_left = batch, batch

local function index_missed_starts(workflow, gap)
  if gap.from == gap.length and not gap.moved then return end
  if gap.trimmed then
    -- Only a full scan finds the runs that are no longer in the list.
    progress.cursor, progress.rescan = '0', '1'
    redis.call('HSET', progress_key, 'rescan', '1')
  end
  local list = TAG .. 'started:' .. workflow
  local ids = starts_left > 0 and see('LRANGE', list, gap.from, gap.from + starts_left - 1) or {}
  for _, id in ipairs(ids) do
    index_run(id, now)
    if archiving then queue_if_missed(id, now) end
  end
  starts_left = starts_left - #ids
  local tally = TAG .. 'tally:' .. workflow
  local stored = soft('HSET', tally, 'indexed_starts', text(gap.from + #ids), 'indexed_first', gap.first)
  if ids[1] then soft('HSET', tally, 'indexed_last', ids[#ids]) end
  urgent = urgent or stored and gap.from + #ids < gap.length
end

-- Walks the open index to move finished runs out. A full walk accounts for the ends that were missing at its start.
local function index_missed_ends(workflow, gap)
  if gap.ends == 0 or ends_left <= 0 then return end
  local tally = TAG .. 'tally:' .. workflow
  local walk = see('HMGET', tally, 'walk_from', 'walk_ends') or {}
  local ends = finite(walk[2]) or gap.ends
  local positions = see('ZRANGE', index_key('open', workflow), '(' .. (walk[1] or '0'), '+', 'BYLEX', 'LIMIT', 0,
    ends_left) or {}
  for _, position in ipairs(positions) do check_run(string.sub(position, 26)) end
  ends_left = ends_left - #positions
  if ends_left == 0 then
    soft('HSET', tally, 'walk_from', positions[#positions], 'walk_ends', text(ends))
  else
    soft('HINCRBY', tally, 'indexed_ends', text(ends))
    soft('HDEL', tally, 'walk_from', 'walk_ends')
  end
end

-- The first scan indexes existing records. Later scans are slow, and find the tasks that older clients enqueue.
local function scan_records()
  local hurry = progress.rescan or not progress.scanned
  local page = redis.call('SCAN', progress.cursor or '0', 'MATCH', TAG .. '*', 'COUNT', hurry and batch or
    math.ceil(batch / 4))
  for _, key in ipairs(page[2]) do
    local kind, id = string.match(string.sub(key, #TAG + 1), '^(%a+):(%S+)$')
    if kind == 'run' then check_run(id) elseif kind == 'task' then check_task(id) end
  end
  redis.call('HSET', progress_key, 'cursor', page[1])
  if tonumber(page[1]) ~= 0 then
    urgent = urgent or hurry
  elseif hurry then
    redis.call('HSET', progress_key, 'scanned', '1')
    redis.call('HDEL', progress_key, 'rescan')
  end
end

-- An open run has no expiry entry, so only this walk notices that it was deleted by hand.
local function remove_deleted_runs()
  local entries = see('ZRANGE', index_key('run', 'ids'), '(' .. (progress.walk or ' '), '+', 'BYLEX', 'LIMIT', 0, 100)
    or {}
  for _, entry in ipairs(entries) do
    local id = string.match(entry, '^%S*')
    if redis.call('EXISTS', TAG .. 'run:' .. id) == 0 then remove_from_index('run', id) end
  end
  redis.call('HSET', progress_key, 'walk', entries[100] or ' ', 'swept', text(now))
end

for _, workflow in ipairs(see('SMEMBERS', TAG .. 'workflows') or {}) do
  local gap = index_gap(workflow)
  index_missed_starts(workflow, gap)
  index_missed_ends(workflow, gap)
end
scan_records()
remove_expired('run')
remove_expired('task')
remove_deleted_runs()
return urgent and 1 or 0
