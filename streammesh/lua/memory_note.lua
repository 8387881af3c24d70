#!lua
-- Records the lowest memory use of a full server, or forgets it. Redis refuses the second form while it is full.
-- KEYS 1 prefix of the shard
-- ARGV 1 bytes in use, or '' to forget
-- Returns the lowest value recorded, or 0
-- Called by store.store.Store.headroom
local key = TAG .. 'memory:lowest'
if ARGV[1] == '' then
  redis.call('DEL', key)
  return 0
end
local lowest = math.min(tonumber(ARGV[1]), finite(soft('GET', key)) or math.huge)
redis.call('SET', key, text(lowest), 'PX', 86400000)
return lowest
