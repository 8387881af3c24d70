#!lua
-- Begins an act on all things that were noted for it: from now on it is done, whoever dies meanwhile.
-- KEYS 1 prefix of the shard
-- ARGV 1 id  2 number of the shard  3 verb: replay, remove (dead letters), cancel (tasks)  4 the choice, in words
--      5 who asks  6 ms until an agent takes it over, unless somebody does a step before
-- Returns how many things it has. Again, it changes nothing
-- Called by tasks.bulk_acts.BulkActs._begin
local wrong = check_types('due', 'zset', 'bulks', 'zset')
if wrong then return wrong end
local id, now = ARGV[1], clock()
local key, list = TAG .. 'bulk:' .. id, TAG .. 'chosen:' .. id
local known = redis.call('HGET', key, 'count')
if known then return tonumber(known) end
local count = redis.call('LLEN', list)
redis.call('PERSIST', list)
redis.call('HSET', key, 'state', 'running', 'verb', ARGV[3], 'choice', ARGV[4], 'by', ARGV[5], 'count', count,
  'done', 0, 'refused', 0, 'began_at', iso(now))
redis.call('ZADD', TAG .. 'due', text(now + tonumber(ARGV[6])), 'bulk ' .. id .. '/' .. ARGV[2])
-- Their records have ended by then.
redis.call('ZREMRANGEBYSCORE', TAG .. 'bulks', '-inf', text(now - 604800000))
redis.call('ZADD', TAG .. 'bulks', text(now), id)
event('bulk.began', 'bulk', id, 'verb', ARGV[3], 'count', count, 'by', ARGV[5], 'msg', ARGV[4], 'at', iso(now))
return count
