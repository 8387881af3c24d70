-- Indexes the records that releases 0.1 and 0.2 left without index entries, and queues the finished runs that the
-- archive has missed. Only index_sweep uses it.
-- Uses record_index, index_gaps, newest_entries, archive_queue
--
-- `pass` is the state of one call of `backfill_indexes`.
--
-- An erasure relies on the header indexes while the progress has the field `verified`. A complete scan sets it, and any
-- sign of an unindexed record removes it. `scanned` proves less, because 0.2 could keep writing after that scan.

local function distrust_indexes(pass)
  if pass.progress.verified then redis.call('HDEL', pass.progress_key, 'verified') end
  pass.progress.verified = nil
end

-- Returns the header digests of a record or nil, and whether the index lacks any of them. The record's other fields can
-- be large.
local function check_headers(pass, kind, id, time_field)
  local key, flat, cursor = TAG .. kind .. ':' .. id, {}, '0'
  repeat
    local page = see('HSCAN', key, cursor, 'MATCH', 'header.*', 'COUNT', 1000) or {'0', {}}
    for _, value in ipairs(page[2]) do flat[#flat + 1] = value end
    cursor = page[1]
  until tonumber(cursor) == 0
  local digests = header_digests(flat, 1, #flat)
  local position = digests and ' ' .. index_time(redis.call('HGET', key, time_field)) .. ' ' .. id
  for _, digest in ipairs(digests or {}) do
    if see('ZSCORE', index_key(kind, 'headers'), digest .. position) == false then
      distrust_indexes(pass)
      return digests, true
    end
  end
  return digests, false
end

-- Indexes a run unless it has all its entries, in the right group.
local function backfill_run(pass, id)
  if pass.archiving then queue_if_missed(id, pass.now) end
  local run = see('HMGET', TAG .. 'run:' .. id, 'state', 'started_at', 'capability', 'version') or {}
  local group_key = index_key(index_group(run[1]), versioned_name(run[3], run[4]))
  local _, missing = check_headers(pass, 'run', id, 'started_at')
  if missing or not run[1] or not see('ZSCORE', group_key, index_time(run[2]) .. ' ' .. id) then
    index_run(id, pass.now)
  end
end

local function backfill_task(pass, id)
  local digests = check_headers(pass, 'task', id, 'enqueued_at')
  if digests then index_task(id, redis.call('HGET', TAG .. 'task:' .. id, 'enqueued_at'), digests, pass.now) end
end

local function index_missed_starts(pass, workflow, gap)
  if gap.from == gap.length and not gap.moved then return end
  -- The release that started these runs may have enqueued tasks too.
  if gap.from < gap.length then distrust_indexes(pass) end
  if gap.trimmed then
    -- Only a full scan finds the runs that are no longer in the list.
    pass.progress.cursor, pass.progress.rescan = '0', '1'
    redis.call('HSET', pass.progress_key, 'rescan', '1')
  end
  local list = TAG .. 'started:' .. workflow
  local ids = pass.starts_left > 0 and see('LRANGE', list, gap.from, gap.from + pass.starts_left - 1) or {}
  for _, id in ipairs(ids) do
    index_run(id, pass.now)
    if pass.archiving then queue_if_missed(id, pass.now) end
  end
  pass.starts_left = pass.starts_left - #ids
  local tally = TAG .. 'tally:' .. workflow
  local stored = soft('HSET', tally, 'indexed_starts', text(gap.from + #ids), 'indexed_first', gap.first)
  if ids[1] then soft('HSET', tally, 'indexed_last', ids[#ids]) end
  pass.urgent = pass.urgent or stored and gap.from + #ids < gap.length
end

-- Walks the open index to move finished runs out. A full walk accounts for the ends that were missing at its start.
local function index_missed_ends(pass, workflow, gap)
  if gap.ends == 0 or pass.ends_left <= 0 then return end
  local tally = TAG .. 'tally:' .. workflow
  local walk = see('HMGET', tally, 'walk_from', 'walk_ends') or {}
  local ends = finite(walk[2]) or gap.ends
  local positions = see('ZRANGE', index_key('open', workflow), '(' .. (walk[1] or '0'), '+', 'BYLEX', 'LIMIT', 0,
    pass.ends_left) or {}
  for _, position in ipairs(positions) do backfill_run(pass, string.sub(position, 26)) end
  pass.ends_left = pass.ends_left - #positions
  if pass.ends_left == 0 then
    soft('HSET', tally, 'walk_from', positions[#positions], 'walk_ends', text(ends))
  else
    soft('HINCRBY', tally, 'indexed_ends', text(ends))
    soft('HDEL', tally, 'walk_from', 'walk_ends')
  end
end

-- The first scan indexes existing records. Later scans are slow, and find what an older client has written since.
local function scan_records(pass, batch)
  local verifying = not pass.progress.verified
  -- A cursor from before a restart or failover skips keys.
  local server = verifying and (string.match(tostring(try('INFO', 'server')), 'run_id:(%x+)') or 'unknown')
  if verifying and pass.progress.verifying ~= server then
    pass.progress.cursor = '0'
    redis.call('HSET', pass.progress_key, 'verifying', server)
  end
  local hurry = verifying or pass.progress.rescan or not pass.progress.scanned
  local page = redis.call('SCAN', pass.progress.cursor or '0', 'MATCH', TAG .. '*', 'COUNT', hurry and batch or
    math.ceil(batch / 4))
  for _, key in ipairs(page[2]) do
    local kind, id = string.match(string.sub(key, #TAG + 1), '^(%a+):(%S+)$')
    if kind == 'run' then backfill_run(pass, id) elseif kind == 'task' then backfill_task(pass, id) end
  end
  redis.call('HSET', pass.progress_key, 'cursor', page[1])
  if tonumber(page[1]) ~= 0 then
    pass.urgent = pass.urgent or hurry
  elseif hurry then
    redis.call('HSET', pass.progress_key, 'scanned', '1')
    redis.call('HDEL', pass.progress_key, 'rescan', 'verifying')
    if verifying then redis.call('HSET', pass.progress_key, 'verified', '1') end
  end
end

-- Handles about `batch` records in each job, and returns whether urgent work remains. `progress` has the fields of the
-- hash `progress_key`.
local function backfill_indexes(progress_key, progress, batch, now)
  local pass = {progress_key = progress_key, progress = progress, now = now, starts_left = batch, ends_left = batch,
    archiving = redis.call('EXISTS', archive_state()) == 1}
  for _, workflow in ipairs(see('SMEMBERS', TAG .. 'workflows') or {}) do
    local gap = index_gap(workflow)
    index_missed_starts(pass, workflow, gap)
    index_missed_ends(pass, workflow, gap)
  end
  scan_records(pass, batch)
  return pass.urgent
end
