#!lua flags=allow-oom
-- Removes the registration of a large value whose object has been deleted from the external storage.
-- This must be atomic. If `value_release` registered the value again halfway, no sweep would find that registration.
-- KEYS 1 prefix of the shard
-- ARGV 1 value ID
-- Returns 'ok'
-- Called by store.storage.large_values.LargeValues._delete
redis.call('DEL', TAG .. 'large:~' .. ARGV[1])
redis.call('ZREM', TAG .. 'large:~', ARGV[1])
return 'ok'
