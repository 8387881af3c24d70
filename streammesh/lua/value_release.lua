#!lua flags=allow-oom
-- Notes that the writer of a large value will write no further reference to it.
-- KEYS 1 prefix of the shard
-- ARGV 1 value ID
-- Returns 'ok'
-- Called by store.large_values.LargeValues.release
local key = TAG .. 'large:~' .. ARGV[1]
if redis.call('EXISTS', key) == 1 then redis.call('HSET', key, 'used', '1') end
return 'ok'
