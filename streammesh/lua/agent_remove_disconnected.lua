#!lua flags=allow-oom
-- Removes agents that have no Redis connection left, even if their lease has not expired, and notifies the others.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV per agent: its ID, and the time in ms of its last known heartbeat. An agent with a newer heartbeat is kept.
-- Returns the IDs of the removed agents
-- Called by registry.registry.Registry.vanish
local type_error = check_types('agents', 'zset')
if type_error then return type_error end
local now = clock()
local at = iso(now)
local dead = {}
for i = 1, #ARGV, 2 do
  local id = ARGV[i]
  local beat = redis.call('ZSCORE', TAG .. 'agents', id)
  if beat and tonumber(beat) == tonumber(ARGV[i + 1]) then
    remove_agent(id, 'vanished', now)
    event('agent.died', 'agent', id, 'msg', 'the agent has no connection to Redis left', 'at', at)
    dead[#dead + 1] = id
  end
end
return dead
