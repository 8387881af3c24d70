#!lua flags=allow-oom
-- Takes agents of which no connection is left out of the registry, whether their lease has ended or not, and lets
-- everybody know.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV for each: its id, the ms of its last beat when it was missed. One that has beaten since is left alone.
-- Returns the ids of those buried now
-- Called by registry.registry.Registry.vanish
local wrong = check_types('agents', 'zset')
if wrong then return wrong end
local now = clock()
local at = iso(now)
local dead = {}
for i = 1, #ARGV, 2 do
  local id = ARGV[i]
  local beat = redis.call('ZSCORE', TAG .. 'agents', id)
  if beat and tonumber(beat) == tonumber(ARGV[i + 1]) then
    take_out(id, 'vanished', now)
    event('agent.died', 'agent', id, 'msg', 'no connection is left of it', 'at', at)
    dead[#dead + 1] = id
  end
end
return dead
