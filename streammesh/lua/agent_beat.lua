#!lua flags=allow-oom
-- Records an agent's heartbeat. Writes the agent's whole card, so that the registry recovers after a restart or
-- FLUSHALL. Publishes changes of state, capabilities, message types and skills to the members feed.
-- Uses members, statistics
-- KEYS 1 prefix of shard 0
-- ARGV 1 agent ID  2 name  3 epoch  4 boot token  5 lease ms  6 report number, so that a repeated report counts once
--      7 counts since the last report, or '': one line per capability, with names and numbers
--      8 number of card pairs, then the pairs, then the capabilities
-- Returns {status, now in ms, paused capabilities...}. The status is 'ok' | 'back' (registered again) | 'taken'
--      (nothing changed: another process has the ID) | 'evicted' (nothing changed: an operator removed the agent)
--      With many capabilities, '@<mark>' precedes the paused ones. The mark changes with the control stream, which
--      records pauses. While the card's `pauses_read` is the current mark, '?' replaces all of them.
-- Called by registry.registry.Registry.beat
local id, boot = ARGV[1], ARGV[4]
local key = TAG .. 'agent:' .. id
local now = clock()
local stored = redis.call('HMGET', key, 'boot', 'state', 'capabilities', 'types', 'skills')
local known = stored[1]
if known and known ~= boot then return {'taken', text(now)} end
local type_error = check_types('agents', 'zset')
if type_error then return type_error end
if not known and soft('ZSCORE', TAG .. 'vanished', 'evicted ' .. id) then return {'evicted', text(now)} end
local previous = {state = stored[2], capabilities = stored[3], types = stored[4], skills = stored[5]}
local last = 8 + 2 * tonumber(ARGV[8])
local card, changes = {'name', ARGV[2], 'epoch', ARGV[3]}, {}
for i = 9, last, 2 do
  card[#card + 1] = ARGV[i]
  card[#card + 1] = ARGV[i + 1]
  if previous[ARGV[i]] ~= nil and previous[ARGV[i]] ~= ARGV[i + 1] then changes[ARGV[i]] = ARGV[i + 1] end
end
redis.call('HSET', key, 'boot', boot, 'beat_at', iso(now), unpack(card))
redis.call('PEXPIRE', key, ARGV[5])
redis.call('ZADD', TAG .. 'agents', text(now), id)
local reported = TAG .. 'reported:' .. id
if ARGV[7] ~= '' and (finite(soft('GET', reported)) or 0) < tonumber(ARGV[6]) then
  for capability, line in string.gmatch(ARGV[7], '(%S+)([^\n]*)') do
    local counts = {}
    for value in string.gmatch(line, '%S+') do counts[#counts + 1] = value end
    count_tasks(capability, counts, now)
  end
  redis.call('SET', reported, ARGV[6], 'PX', 3600000)
end
local reply = {known and 'ok' or 'back', text(now)}
if not known or changes.capabilities then
  withdraw_offers(id)
  offer(id, {unpack(ARGV, last + 1)})
end
-- The time is part of the mark, so that a pause that was set without an event takes effect within six leases.
local function pauses_may_have_changed()
  if #ARGV - last <= 16 then return true end
  local newest = (soft('XREVRANGE', TAG .. 'control', '+', '-', 'COUNT', 1) or {})[1]
  local mark = (newest and newest[1] or '') .. ' ' .. text(math.floor(now / (6 * tonumber(ARGV[5]))))
  if known and not changes.capabilities and fields(card).pauses_read == mark then return false end
  reply[3] = '@' .. mark
  return true
end
if pauses_may_have_changed() then
  for i = last + 1, #ARGV do
    if soft('HGET', TAG .. 'cap:' .. ARGV[i], 'paused') then reply[#reply + 1] = ARGV[i] end
  end
else
  reply[3] = '?'
end
if not known then
  soft('ZREM', TAG .. 'vanished', id)
  local epoch = finite(soft('HGET', TAG .. 'meta', 'epoch')) or 0
  if epoch < tonumber(ARGV[3]) then soft('HSET', TAG .. 'meta', 'epoch', ARGV[3]) end
  note_member('joined', id, card, 'reason', 'back', 'at', iso(now))
  event('agent.back', 'agent', id, 'at', iso(now))
  if redis.call('ZCARD', TAG .. 'agents') == 1 then
    -- The registry was empty, so it may have been lost. Ask all live agents to send a heartbeat now.
    soft('XADD', TAG .. 'control', 'MAXLEN', '~', 1000, '*', 'type', 'beat', 'by', id, 'at', iso(now))
  end
elseif next(changes) then
  note_member('changed', id, card, 'at', iso(now))
end
return reply
