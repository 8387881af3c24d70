#!lua
-- Registers a large value for the sweep, and stores one of its pieces.
-- KEYS 1 prefix of the shard
-- ARGV 1 value ID  2 redis | storage, and for redis: 3 number of the piece  4 the piece
-- Returns 'ok'
-- Called by store.large_values.LargeValues.put
local now = clock()
local key = TAG .. 'large:~' .. ARGV[1]
redis.call('ZADD', TAG .. 'large:~', text(now + 2000), ARGV[1])
redis.call('HSET', key, 'at', text(now), 'in', ARGV[2])
if ARGV[3] then redis.call('HSET', key .. ':pieces', ARGV[3], ARGV[4]) end
return 'ok'
