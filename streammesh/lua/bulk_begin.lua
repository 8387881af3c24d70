#!lua flags=allow-oom
-- Starts a bulk operation on the added items. From here on, the operation completes even if the caller crashes.
-- KEYS 1 prefix of the shard
-- ARGV 1 operation ID  2 shard number  3 replay | remove (dead letters) | cancel (tasks)  4 description of the
--      selection  5 who asks  6 ms without a step after which an agent takes over
--      7 '1' to remove the task records with their dead letters
-- Returns the number of items. A repeated call changes nothing.
-- Called by tasks.bulk_acts.BulkActs._begin
local type_error = check_types('due', 'zset', 'bulks', 'zset')
if type_error then return type_error end
local id, now = ARGV[1], clock()
local key, list = TAG .. 'bulk:' .. id, TAG .. 'chosen:' .. id
local existing = redis.call('HGET', key, 'count')
if existing then return tonumber(existing) end
local count = redis.call('LLEN', list)
redis.call('PERSIST', list)
redis.call('HSET', key, 'state', 'running', 'verb', ARGV[3], 'choice', ARGV[4], 'by', ARGV[5], 'count', count,
  'done', 0, 'refused', 0, 'began_at', iso(now))
if ARGV[7] == '1' then redis.call('HSET', key, 'records', '1') end
redis.call('ZADD', TAG .. 'due', text(now + tonumber(ARGV[6])), 'bulk ' .. id .. '/' .. ARGV[2])
-- The records of older operations have expired.
redis.call('ZREMRANGEBYSCORE', TAG .. 'bulks', '-inf', text(now - 604800000))
redis.call('ZADD', TAG .. 'bulks', text(now), id)
event('bulk.began', 'bulk', id, 'verb', ARGV[3], 'count', count, 'by', ARGV[5], 'msg', ARGV[4], 'at', iso(now))
return count
