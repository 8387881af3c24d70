#!lua flags=allow-oom
-- Removes an agent that is shutting down from the registry.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV 1 agent ID  2 boot token  3 how many claims outlasted the grace period, or '' if unknown  4.. capabilities
-- Returns 'ok' | 'stale' (another process has the ID)
-- Called by registry.registry.Registry.leave
local key = TAG .. 'agent:' .. ARGV[1]
local boot = redis.call('HGET', key, 'boot')
if boot and boot ~= ARGV[2] then return 'stale' end
redis.call('DEL', key)
local removed = soft('ZREM', TAG .. 'agents', ARGV[1])
withdraw_offers(ARGV[1])
if removed == 1 then
  local at = iso(clock())
  soft('XADD', TAG .. 'members', 'MAXLEN', '~', 10000, '*', 'type', 'left', 'agent', ARGV[1], 'reason', 'left',
    'capabilities', table.concat(ARGV, ' ', 4), 'unfinished', ARGV[3], 'at', at)
  event('agent.left', 'agent', ARGV[1], 'unfinished', ARGV[3], 'at', at)
end
return 'ok'
