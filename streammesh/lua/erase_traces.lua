#!lua flags=allow-oom
-- Deletes the keys and listed IDs that erased runs and tasks have left, unless a new record has taken the ID.
-- Uses index_gaps
-- KEYS 1 prefix of the shard
-- ARGV 1 keys, then pairs: the name of a key, and the name of its record, such as `task:<id>`
--      or 1 list  2 the name of a list of IDs  3 run | task  4.. the IDs to remove
--      or 1 values  2.. the large values that the next sweep must check. A full server rejects a plain ZADD.
-- Returns 'ok'
-- Called by erasure.traces.TraceCleanup._delete_keys and erasure.traces.TraceCleanup._listed_ids
-- Called by erasure.unheld_values.delete_unheld_values
if ARGV[1] == 'values' then
  for i = 2, #ARGV do redis.call('ZADD', TAG .. 'large:~', 'XX', '0', ARGV[i]) end
  return 'ok'
end

if ARGV[1] == 'keys' then
  for i = 2, #ARGV, 2 do
    if redis.call('EXISTS', TAG .. ARGV[i + 1]) == 0 then redis.call('DEL', TAG .. ARGV[i]) end
  end
  return 'ok'
end

local list, workflow = TAG .. ARGV[2], string.match(ARGV[2], '^started:(.+)$')
local erased = {}
for i = 4, #ARGV do erased[ARGV[i]] = redis.call('EXISTS', TAG .. ARGV[3] .. ':' .. ARGV[i]) == 0 end
local gap = workflow and index_gap(workflow)
-- LREM would be simpler, but existing ACL rules do not allow it.
local kept, indexed = {}, 0
for n, id in ipairs(redis.call('LRANGE', list, 0, -1)) do
  if not erased[id] then
    kept[#kept + 1] = id
    if gap and n <= gap.from then indexed = #kept end
  end
end
redis.call('DEL', list)
for from = 1, #kept, 1000 do redis.call('RPUSH', list, unpack(kept, from, math.min(from + 999, #kept))) end
if not gap then return 'ok' end

-- The tally says how much of the list is indexed (see lib/index_gaps.lua). It and the sweep's cursors contain IDs.
local tally, progress = TAG .. 'tally:' .. workflow, TAG .. 'tally:~index'
soft('HDEL', tally, 'indexed_starts', 'indexed_first', 'indexed_last', 'walk_from')
if kept[1] then soft('HSET', tally, 'indexed_starts', text(indexed), 'indexed_first', kept[1]) end
if kept[indexed] then soft('HSET', tally, 'indexed_last', kept[indexed]) end
soft('HDEL', progress, 'walk')
if gap.trimmed then soft('HSET', progress, 'cursor', '0', 'rescan', '1') end
return 'ok'
