#!lua flags=no-writes
-- Checks whether the header indexes are known to name every record that has headers.
-- Uses record_index, index_gaps, newest_entries
-- KEYS 1 prefix of the shard
-- ARGV none
-- Returns 1 if they are, otherwise 0
-- Called by erasure.redis_search.RedisSearch._is_index_complete
local progress = see('HMGET', TAG .. 'tally:~index', 'verified', 'rescan') or {}
if not progress[1] or progress[2] then return 0 end
for _, workflow in ipairs(see('SMEMBERS', TAG .. 'workflows') or {}) do
  local gap = index_gap(workflow)
  if gap.from < gap.length then return 0 end
end
-- A sample shows whether an index was deleted or overwritten.
for _, kind in ipairs({'run', 'task'}) do
  for _, entry in ipairs(see('ZRANGE', index_key(kind, 'ids'), 0, 19) or {}) do
    local id, time, digest = string.match(entry, '^(%S+) (%S+) %S+ (%S+)')
    if id and not see('ZSCORE', index_key(kind, 'headers'), digest .. ' ' .. time .. ' ' .. id) then return 0 end
  end
end
return 1
