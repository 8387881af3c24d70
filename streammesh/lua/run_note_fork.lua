#!lua flags=allow-oom
-- Records a run's latest fork in its head. The fork may be in another shard, so `run_fork` cannot do this.
-- KEYS 1 prefix of the shard of the source run
-- ARGV 1 source run ID  2 ID of the fork
-- Returns 'ok' | 'missing' (nothing changed: the source run has expired)
-- Called by runs.run_store.Journal.fork
local key = TAG .. 'run:' .. ARGV[1]
if redis.call('EXISTS', key) == 0 then return 'missing' end
redis.call('HSET', key, 'forked_to', ARGV[2])
return 'ok'
