#!lua flags=allow-oom
-- Pauses or resumes a capability, and notifies the agents. Also runs when Redis is out of memory, which is when it is
-- needed most.
-- KEYS 1 prefix of shard 0
-- ARGV 1 capability  2 'pause' | 'resume'  3 who
-- Returns 1 if the state changed, otherwise 0
-- Called by registry.registry.Registry.pause, registry.registry.Registry.resume
local key = TAG .. 'cap:' .. ARGV[1]
local changed = ARGV[2] == 'pause' and redis.call('HSET', key, 'paused', ARGV[3]) or ARGV[2] == 'resume'
  and redis.call('HDEL', key, 'paused')
-- If this write fails, agents learn of the change from their next heartbeat.
soft('XADD', TAG .. 'control', 'MAXLEN', '~', 1000, '*', 'type', ARGV[2], 'capability', ARGV[1], 'by', ARGV[3], 'at',
  iso(clock()))
return changed
