#!lua
-- Registers a large value for the sweep, and stores one of its pieces. The last piece marks the value as whole.
-- KEYS 1 prefix of the shard
-- ARGV 1 value ID  2 redis | storage, and for redis: 3 number of the piece  4 the piece  5 number of pieces
-- Returns 'ok' | 'lost' (nothing changed: Redis no longer has the previous piece)
-- Called by store.storage.large_values.LargeValues.put
local now = clock()
local key, number = TAG .. 'large:~' .. ARGV[1], tonumber(ARGV[3] or '0')
if number > 0 and redis.call('HEXISTS', key .. ':pieces', text(number - 1)) == 0 then return 'lost' end
redis.call('ZADD', TAG .. 'large:~', text(now + 2000), ARGV[1])
redis.call('HSET', key, 'at', text(now), 'in', ARGV[2])
if ARGV[3] then
  redis.call('HSET', key .. ':pieces', ARGV[3], ARGV[4])
  if number + 1 == tonumber(ARGV[5]) then redis.call('HSET', key, 'whole', '1') end
end
return 'ok'
