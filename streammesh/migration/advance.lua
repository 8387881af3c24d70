#!lua flags=allow-oom
-- Starts a migration or moves it to the next phase, unless an agent is alive.
-- KEYS 1 prefix of shard 0
-- ARGV 1 the phase that is complete ('new' to start, 'check' to change nothing)  2 the next phase ('done' to finish)
--      3 the layout of a half-converted mesh  4 the hash tags of layout 2
-- Returns {the phase that the mesh is in now, the IDs of live agents …}
local prefix, complete, following = KEYS[1], ARGV[1], ARGV[2]
local meta = prefix .. 'meta'
local layout, phase = unpack(redis.call('HMGET', meta, 'layout', 'migration'))
if layout == '2' then return {'done'} end
phase = phase or 'new'

local reply = {phase}
local agents = redis.call('ZRANGE', prefix .. 'agents', 0, -1)
for _, agent in ipairs(agents) do
  if redis.call('EXISTS', prefix .. 'agent:' .. agent) == 1 then reply[#reply + 1] = agent end
end
if #reply > 1 or phase ~= complete then return reply end

-- An agent that is only frozen must not come back and write layout 1. Evicting it stops it at its next heartbeat.
local DAY = 86400000
local tomorrow = string.format('%.0f', redis.call('TIME')[1] * 1000 + DAY)
for _, agent in ipairs(agents) do
  redis.call('ZADD', prefix .. 'vanished', tomorrow, agent, tomorrow, 'evicted ' .. agent)
  redis.call('PEXPIRE', prefix .. 'vanished', DAY)
end
redis.call('DEL', prefix .. 'agents')

if following == 'done' then
  redis.call('HDEL', meta, 'migration')
  redis.call('HSET', meta, 'layout', '2', 'tags', ARGV[4])
else
  redis.call('HSET', meta, 'layout', ARGV[3], 'migration', following)
end
return {following}
