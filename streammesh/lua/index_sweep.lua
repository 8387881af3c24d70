#!lua flags=allow-oom
-- Does a bounded amount of index maintenance: removes the entries of expired records, and indexes what earlier releases
-- wrote. It also queues finished runs that the archive has missed. `tally:~index` holds the progress.
-- Uses record_index, newest_entries, index_backfill, packing
-- KEYS 1 prefix of the shard
-- ARGV 1 approximate number of records for each job  2 minimum ms since any agent's last sweep
-- Returns {1 if urgent work remains and otherwise 0, the IDs of runs whose journals are old enough to be packed,
--      the members of `started:~joined:headers` that are due for a check}
-- Called by inspection.index_sweep.sweep_indexes
local now = clock()
local progress_key = TAG .. 'tally:~index'
local progress = fields(redis.call('HGETALL', progress_key))
if math.abs(now - (finite(progress.swept) or 0)) < tonumber(ARGV[2]) then return {0, {}, {}} end
local batch = tonumber(ARGV[1])
local urgent, packable = backfill_indexes(progress_key, progress, batch, now), {}

local function remove_expired(kind)
  local expiry = index_key(kind, 'expiry')
  local ids = see('ZRANGE', expiry, '-inf', text(now), 'BYSCORE', 'LIMIT', 0, batch) or {}
  for _, id in ipairs(ids) do
    local ttl = redis.call('PTTL', TAG .. kind .. ':' .. id)
    if ttl == -2 then
      remove_from_index(kind, id)
      redis.call('ZREM', expiry, id)
    elseif kind == 'run' then
      if offer_for_packing(id, ttl, now) then packable[#packable + 1] = id end
    else
      redis.call('ZADD', expiry, text(now + (ttl < 0 and 3600000 or ttl + 1)), id)
    end
  end
  urgent = urgent or #ids == batch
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

remove_expired('run')
remove_expired('task')
remove_deleted_runs()
local joins = index_key('joined', 'headers')
local joined = see('ZRANGE', joins, '-inf', text(now), 'BYSCORE', 'LIMIT', 0, batch) or {}
for _, member in ipairs(joined) do redis.call('ZADD', joins, text(now + 3600000), member) end
return {(urgent or #joined == batch) and 1 or 0, packable, joined}
