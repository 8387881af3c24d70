#!lua flags=allow-oom
-- Evicts an agent for an operator. Its work is reassigned immediately, and it cannot rejoin for a day. If the agent is
-- still running, its next heartbeat stops it, and fencing rejects its late results.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV 1 agent ID  2 operator name
-- Returns 'ok' | 'missing' (nothing changed: no such agent is registered)
-- Called by registry.registry.Registry.evict
local id, now = ARGV[1], clock()
if redis.call('EXISTS', TAG .. 'agent:' .. id) == 0 then return 'missing' end
local type_error = check_types('agents', 'zset', 'vanished', 'zset')
if type_error then return type_error end
remove_agent(id, 'evicted', now)
redis.call('ZADD', TAG .. 'vanished', text(now + 86400000), 'evicted ' .. id)
redis.call('PEXPIRE', TAG .. 'vanished', 86400000)
event('agent.evicted', 'agent', id, 'msg', 'by ' .. ARGV[2], 'at', iso(now))
return 'ok'
