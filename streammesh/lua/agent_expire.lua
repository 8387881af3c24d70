#!lua flags=allow-oom
-- Removes agents whose lease has expired from the registry, and lists the live agents. An expired agent is spared, and
-- counts as alive, in three cases:
--   - The limit is 0, because the caller may itself have stalled.
--   - There was a gap between sweeps, or its grace period is still running (see task_find_orphans).
--   - More than half of the agents, and at least three, went silent together, which suggests a Redis or network fault.
--   They are spared for ARGV 2, even if some of them return earlier.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV 1 maximum number of agents to remove  2 ms of silence after which an agent is removed even in a mass outage
--      3 longest gap between sweeps, in ms, that is not a stall
-- Returns {IDs just removed, live IDs, now in ms, number of spared agents among the live IDs, IDs known to be gone}.
--      Work of the last group need not be idle for a lease (see agent_remove_disconnected and agent_evict).
-- Called by registry.registry.Registry.expire
local type_error = check_types('agents', 'zset')
if type_error then return type_error end
local now, limit = clock(), tonumber(ARGV[1])
local gone, live, dead = {}, {}, {}
local scored = redis.call('ZRANGE', TAG .. 'agents', 0, -1, 'WITHSCORES')
-- Usually every card exists, and one command shows that.
local cards = {}
for i = 1, math.min(#scored, 4000), 2 do cards[#cards + 1] = TAG .. 'agent:' .. scored[i] end
local all_exist = #cards > 1 and redis.call('EXISTS', unpack(cards)) == #scored / 2
for i = 1, #scored, 2 do
  if not string.find(scored[i], '^[%w._%-]+$') then
    redis.call('ZREM', TAG .. 'agents', scored[i])
    event('agent.set_aside', 'msg', 'removed an invalid agent ID from the registry', 'at', iso(now))
  elseif all_exist or redis.call('EXISTS', TAG .. 'agent:' .. scored[i]) == 1 then
    live[#live + 1] = scored[i]
    if (finite(scored[i + 1]) or 0) > now + 1000 then
      -- The last heartbeat was sent while the clock was ahead, so the card expires too late. Restart its lease.
      local card = TAG .. 'agent:' .. scored[i]
      local lease = 1000 * (finite(soft('HGET', card, 'lease')) or 10)
      redis.call('PEXPIRE', card, text(math.max(1, math.min(lease, redis.call('PTTL', card)))))
      redis.call('ZADD', TAG .. 'agents', text(now), scored[i])
    end
  else
    -- Clamp a heartbeat time from a clock that was ahead.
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
local stored = soft('HMGET', sweep, 'tick', 'grace', 'held', 'span') or {}
-- As in task_find_orphans, a grace period that ends too far ahead was set by a wrong clock.
local grace = finite(stored[2]) or 0
local gap_ms = now - (finite(stored[1]) or now)
local spare = limit == 0 or gap_ms > tonumber(ARGV[3]) or grace > now
  and grace <= now + (finite(stored[4]) or tonumber(ARGV[2]))
-- Leases that stopped together expire at different times, so also count agents that missed two heartbeats.
local silent, total = #gone, #gone + #live
for i = 1, #scored, 2 do
  local lease = not spare and redis.pcall('HGET', TAG .. 'agent:' .. scored[i], 'lease')
  if lease and now - (finite(scored[i + 1]) or now) > 600 * (finite(lease) or 10) then silent = silent + 1 end
end
local mass_outage = silent > 2 and 2 * silent > total
local held = finite(stored[3]) or 0
if held > now then held = 0 end
local spared, at = 0, nil
for _, expired in ipairs(gone) do
  local id, beat = expired[1], expired[2]
  if spare or ((mass_outage or beat <= held) and now - beat < tonumber(ARGV[2])) then
    spared = spared + 1
    live[#live + 1] = id
  elseif #dead < limit then
    at = at or iso(now)
    redis.call('ZREM', TAG .. 'agents', id)
    soft('XADD', TAG .. 'members', 'MAXLEN', '~', 10000, '*', 'type', 'died', 'agent', id, 'reason', 'expired',
      'capabilities', withdraw_offers(id), 'at', at)
    event('agent.died', 'agent', id, 'at', at)
    dead[#dead + 1] = id
  end
end
-- Emit one event per outage, not one per sweep.
if mass_outage and spared > 0 and limit > 0 and now - held > tonumber(ARGV[2]) then
  soft('HSET', sweep, 'held', text(now))
  event('agents.held', 'silent', text(silent), 'alive', text(total - silent), 'at', iso(now),
    'msg', 'more than half of the agents went silent together; none is declared dead yet')
end
return {dead, live, text(now), spared, vanished}
