#!lua flags=allow-oom
-- Records how many replicas have just confirmed a write, so that a new client need not time a shortage again.
-- KEYS 1 prefix of the shard
-- ARGV 1 the number of replicas
-- ARGV 2 ms after which the record expires, because nobody knows what has happened since
-- Returns the ms for which this has been the number
-- Called by store.shortages.Shortages._shared_age
local key, now = TAG .. 'by-producer:shortage', clock()
local known = soft('HMGET', key, 'replicas', 'since') or {}
local since = known[1] == ARGV[1] and finite(known[2]) or now
redis.call('HSET', key, 'replicas', ARGV[1], 'since', text(since))
redis.call('PEXPIRE', key, ARGV[2])
return now - since
