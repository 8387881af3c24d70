#!lua flags=allow-oom
-- Takes agents whose lease has ended out of the registry, and says who is alive. Nobody is buried, and those whose
-- lease has ended count as alive, when the caller does not trust itself (limit 0), while nobody could sweep or beat (a
-- gap between two sweeps, and the grace after it: see task_find_orphans), and when more than half of all, three at
-- least, went silent at once: then it is rather the server, or the line, for as long as ARGV 2 says; also when the
-- first of them are back before the others.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV 1 limit of deaths in one call  2 ms since its last beat after which an agent is buried however many died with it
--      3 longest gap ms between two sweeps that is no stall
-- Returns {ids of those found dead now, ids of the live ones, ms now, how many of these are spared, ids of those who
-- are known to be gone, whose work need not be idle for a lease (agent_remove_disconnected, agent_evict)}
-- Called by registry.registry.Registry.expire
local wrong = check_types('agents', 'zset')
if wrong then return wrong end
local now, limit = clock(), tonumber(ARGV[1])
local gone, live, dead = {}, {}, {}
local scored = redis.call('ZRANGE', TAG .. 'agents', 0, -1, 'WITHSCORES')
for i = 1, #scored, 2 do
  if not string.find(scored[i], '^[%w._%-]+$') then
    -- No agent has such an id.
    redis.call('ZREM', TAG .. 'agents', scored[i])
    event('agent.set_aside', 'msg', 'an id in the list of agents is none, and was taken out', 'at', iso(now))
  elseif redis.call('EXISTS', TAG .. 'agent:' .. scored[i]) == 1 then
    live[#live + 1] = scored[i]
    if (finite(scored[i + 1]) or 0) > now + 1000 then
      -- It beat by a clock that was ahead, by which its card ends as well: it has a lease from now on, as if it had
      -- beaten now.
      local card = TAG .. 'agent:' .. scored[i]
      local lease = 1000 * (finite(soft('HGET', card, 'lease')) or 10)
      redis.call('PEXPIRE', card, text(math.max(1, math.min(lease, redis.call('PTTL', card)))))
      redis.call('ZADD', TAG .. 'agents', text(now), scored[i])
    end
  else
    -- A beat that lies ahead was told by a clock that was wrong.
    gone[#gone + 1] = {scored[i], math.min(now, finite(scored[i + 1]) or 0)}
  end
end
local vanished = soft('ZRANGEBYSCORE', TAG .. 'vanished', text(now), '+inf') or {}
for i = #vanished, 1, -1 do
  if not string.find(vanished[i], '^[%w._%-]+$') then table.remove(vanished, i) end
end
if #gone == 0 then return {dead, live, text(now), 0, vanished} end
soft('ZREMRANGEBYSCORE', TAG .. 'vanished', '-inf', text(now))

local sweep = TAG .. 'sweep'
local known = soft('HMGET', sweep, 'tick', 'grace', 'held', 'span') or {}
-- As in task_find_orphans: what lies further ahead than its span was said by a clock that was wrong.
local grace = finite(known[2]) or 0
local stood = now - (finite(known[1]) or now)
local spare = limit == 0 or stood > tonumber(ARGV[3]) or grace > now
  and grace <= now + (finite(known[4]) or tonumber(ARGV[2]))
-- Those who went silent together do not all end their lease in the same moment: who has missed two beats counts as
-- well.
local silent, all = #gone, #gone + #live
for i = 1, #scored, 2 do
  local lease = not spare and redis.pcall('HGET', TAG .. 'agent:' .. scored[i], 'lease')
  if lease and now - (finite(scored[i + 1]) or now) > 600 * (finite(lease) or 10) then silent = silent + 1 end
end
local mass = silent > 2 and 2 * silent > all
local held = finite(known[3]) or 0
if held > now then held = 0 end
local spared, at = 0, nil
for _, one in ipairs(gone) do
  local id, beat = one[1], one[2]
  if spare or ((mass or beat <= held) and now - beat < tonumber(ARGV[2])) then
    spared = spared + 1
    live[#live + 1] = id
  elseif #dead < limit then
    at = at or iso(now)
    redis.call('ZREM', TAG .. 'agents', id)
    soft('XADD', TAG .. 'members', 'MAXLEN', '~', 10000, '*', 'type', 'died', 'agent', id, 'reason', 'expired',
      'capabilities', withdrawn(id), 'at', at)
    event('agent.died', 'agent', id, 'at', at)
    dead[#dead + 1] = id
  end
end
-- Once for each time that it happens, not at every sweep of every agent.
if mass and spared > 0 and limit > 0 and now - held > tonumber(ARGV[2]) then
  soft('HSET', sweep, 'held', text(now))
  event('agents.held', 'silent', text(silent), 'alive', text(all - silent), 'at', iso(now),
    'msg', 'more than half went silent at once: nobody is buried yet')
end
return {dead, live, text(now), spared, vanished}
