#!lua flags=allow-oom
-- Finds the entries and inboxes that dead agents left in one shard. Deletes their consumers from the first served
-- stream once nothing is pending. Leftover consumers are harmless, so the caller rotates that stream.
-- Uses streams, deadlines, deferred_releases
-- KEYS 1 prefix of the shard  2.. streams that the calling agent serves, then those that it would serve if they existed
-- ARGV 1 lease ms  2 longest gap between sweeps, in ms, that is not a stall  3 number of served streams
--      4 server time in ms at which the live agents were listed
--      5.. IDs of the live agents, and 'gone <id>' for each agent that is known to be gone
-- Returns {(index into KEYS, consumer) pairs of orphans, up to 50 dead agents that still have an inbox, ms until the
--      next due item (or ''), indexes into KEYS of missing streams that now exist, now in ms, 1 if run_release has
--      work or else 0}. If the clock has jumped since due_correct last finished, now and the size of the jump follow.
-- A long gap between sweeps means that Redis was blocked or unavailable, so live agents could not send heartbeats
-- either. For one lease afterwards, work is only taken from agents that are known to be gone.
-- A caller that stalled after listing the live agents gets no orphans, because newly joined agents would look dead.
-- Called by agent.liveness.sweep.Sweep.shard
local lease, now = tonumber(ARGV[1]), clock()
local sweep = TAG .. 'sweep'
local stored = soft('HMGET', sweep, 'tick', 'grace', 'span', 'leap') or {}
-- A grace period that ends more than its lease from now was set while the clock was ahead.
local stored_grace = finite(stored[2]) or 0
local grace = math.min(stored_grace, now + (finite(stored[3]) or lease))
local tick = finite(stored[1]) or now
local stall = tonumber(ARGV[2])
if stored_grace > grace or math.abs(now - tick) > stall and now + lease > grace then
  grace = now + lease
  soft('HSET', sweep, 'grace', text(grace), 'span', text(lease))
end
local leap = math.abs(now - tick) > stall and text(now - tick) or stored[4]
if leap and leap ~= stored[4] then soft('HSET', sweep, 'leap', leap) end
if tick - now > stall then event('clock.went_back', 'ms', text(tick - now), 'at', iso(now)) end
soft('HSET', sweep, 'tick', text(now))

local served = 1 + tonumber(ARGV[3])
local appeared = {}
for s = served + 1, #KEYS do
  if redis.call('EXISTS', KEYS[s]) == 1 then appeared[#appeared + 1] = s end
end
local due = until_due(now)
local function reply(orphans, inboxes)
  local releases = redis.call('EXISTS', releases_key())
  if due ~= '' and leap then return {orphans, inboxes, due, appeared, text(now), releases, text(now), leap} end
  return {orphans, inboxes, due, appeared, text(now), releases}
end
if now - tonumber(ARGV[4]) > stall then return reply({}, {}) end

local listed, alive = {}, 0
for i = 5, #ARGV do
  listed[ARGV[i]] = true
  if string.sub(ARGV[i], 1, 5) ~= 'gone ' then alive = alive + 1 end
end
-- Returns whether the agent's work may be reassigned.
local function orphaned(agent)
  if grace > now then return listed['gone ' .. agent] end
  return not listed[agent]
end
-- Listing the consumers costs as much as many tasks, and every agent sweeps often. List them only if there are more
-- consumers than live agents.
local function has_extra_consumers(key)
  local groups = redis.pcall('XINFO', 'GROUPS', key)
  for _, flat in ipairs(groups.err and {} or groups) do
    local group = fields(flat)
    if group.name == 'agents' then return tonumber(group.consumers) > alive end
  end
end
local orphans, inboxes = {}, {}
for s = 2, served do
  local pending = redis.pcall('XPENDING', KEYS[s], 'agents')
  for _, consumer in ipairs(not pending.err and pending[4] or {}) do
    if not listed[consumer[1]] then restart_idle_times(KEYS[s], 'agents', consumer[1], consumer[2]) end
    if orphaned(consumer[1]) then
      orphans[#orphans + 1] = s
      orphans[#orphans + 1] = consumer[1]
    end
  end
  local tidies = s == 2 and has_extra_consumers(KEYS[s])
  for _, flat in ipairs(tidies and redis.call('XINFO', 'CONSUMERS', KEYS[s], 'agents') or {}) do
    local consumer = fields(flat)
    if orphaned(consumer.name) and tonumber(consumer.pending) == 0 and tonumber(consumer.idle) > 10 * lease then
      redis.call('XGROUP', 'DELCONSUMER', KEYS[s], 'agents', consumer.name)
    end
  end
end
-- Return few inboxes at a time, because draining competes with the agent's other work. An inbox with a future creation
-- time was created while the clock was ahead.
for _, range in ipairs({{'-inf', text(now - lease)}, {'(' .. text(now + lease), '+inf'}}) do
  local owners = redis.pcall('ZRANGEBYSCORE', TAG .. 'inboxes', range[1], range[2])
  for _, agent in ipairs(owners.err and {} or owners) do
    if #inboxes >= 50 then break end
    if not string.find(agent, '^[%w._%-]+$') then
      redis.call('ZREM', TAG .. 'inboxes', agent)
      event('inbox.set_aside', 'msg', 'removed an invalid agent ID from the inbox list', 'at', iso(now))
    elseif orphaned(agent) then
      inboxes[#inboxes + 1] = agent
    end
  end
end
return reply(orphans, inboxes)
