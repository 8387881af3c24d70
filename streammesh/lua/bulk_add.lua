#!lua
-- Adds items to a bulk operation. Nothing happens to them before `bulk_begin`.
-- KEYS 1 prefix of the shard
-- ARGV 1 operation ID  2 number of items added so far  3.. items: '<capability> <entry> <id>' for a dead letter, or a
--      task ID
-- Returns the new number of items. Idempotent: a repeated call adds nothing.
-- Called by tasks.bulk_acts.BulkActs._begin
local list = TAG .. 'chosen:' .. ARGV[1]
if redis.call('LLEN', list) == tonumber(ARGV[2]) then redis.call('RPUSH', list, unpack(ARGV, 3)) end
redis.call('PEXPIRE', list, 3600000)
return redis.call('LLEN', list)
