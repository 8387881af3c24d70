#!lua flags=allow-oom
-- Stops a bulk operation. The remaining items are left unchanged.
-- KEYS 1 prefix of the shard
-- ARGV 1 operation ID  2 who asks
-- Returns 'ok' | 'closed <state>' | 'missing'
-- Called by tasks.bulk_acts.BulkActs.stop
local key, now = TAG .. 'bulk:' .. ARGV[1], clock()
local state = redis.call('HGET', key, 'state')
if not state then return 'missing' end
if state ~= 'running' then return 'closed ' .. state end
redis.call('HSET', key, 'state', 'stopped', 'stopped_by', ARGV[2], 'finished_at', iso(now))
redis.call('PEXPIRE', key, 604800000)
redis.call('DEL', TAG .. 'chosen:' .. ARGV[1])
event('bulk.ended', 'bulk', ARGV[1], 'state', 'stopped', 'by', ARGV[2], 'at', iso(now))
return 'ok'
