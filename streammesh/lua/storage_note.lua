#!lua flags=allow-oom
-- Sets a field of the storage's state. A storage outage fills Redis, so this must work when memory is full.
-- KEYS 1 prefix of shard 0
-- ARGV 1 field  2 value  3 '1' to keep an existing value
-- Returns 'ok'
-- Called by store.storage.ownership.StorageOwnership.note
local state = TAG .. 'started:~storage'
if ARGV[3] ~= '1' or redis.call('HEXISTS', state, ARGV[1]) == 0 then redis.call('HSET', state, ARGV[1], ARGV[2]) end
return 'ok'
