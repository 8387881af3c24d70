#!lua flags=allow-oom
-- Notes that the writer of a large value will write no further reference to it.
-- KEYS 1 prefix of the shard
-- ARGV 1 value ID  2 redis | storage
-- Returns 'ok'
-- Called by store.storage.large_values.LargeValues.release
local key = TAG .. 'large:~' .. ARGV[1]
if redis.call('EXISTS', key) == 1 then
  redis.call('HSET', key, 'used', '1')
elseif ARGV[2] == 'storage' then
  -- Redis has lost the registration, without which no sweep would delete the object.
  local now = clock()
  redis.call('ZADD', TAG .. 'large:~', text(now + 2000), ARGV[1])
  redis.call('HSET', key, 'at', text(now), 'in', 'storage', 'used', '1')
end
return 'ok'
