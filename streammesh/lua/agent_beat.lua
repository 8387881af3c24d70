#!lua flags=allow-oom
-- An agent's sign of life. Writes its whole card, so that a lost registry (restart, FLUSHALL) heals by itself. The
-- members feed tells each change of state, capabilities and types of messages.
-- Uses members, statistics
-- KEYS 1 prefix of shard 0
-- ARGV 1 id  2 name  3 epoch  4 boot  5 lease ms
--      6 number of the report  7 what the agent has counted since the one before: lines of a capability, names and
--      numbers; '' for nothing. A report that comes again is counted once
--      8 number of card pairs, then the pairs, then the capabilities
-- Returns {'ok' | 'back' (was gone, is registered again) | 'taken' (the id is another process's; nothing changed)
--          | 'evicted' (an operator took it out; nothing changed),
--          ms now, the capabilities that are paused}
-- Called by registry.registry.Registry.beat
local id, boot = ARGV[1], ARGV[4]
local key = TAG .. 'agent:' .. id
local now = clock()
local was = redis.call('HMGET', key, 'boot', 'state', 'capabilities', 'types', 'skills')
local known = was[1]
if known and known ~= boot then return {'taken', text(now)} end
local wrong = check_types('agents', 'zset')
if wrong then return wrong end
if not known and soft('ZSCORE', TAG .. 'vanished', 'evicted ' .. id) then return {'evicted', text(now)} end
local said = {state = was[2], capabilities = was[3], types = was[4], skills = was[5]}
local last = 8 + 2 * tonumber(ARGV[8])
local card, news = {'name', ARGV[2], 'epoch', ARGV[3]}, {}
for i = 9, last, 2 do
  card[#card + 1] = ARGV[i]
  card[#card + 1] = ARGV[i + 1]
  if said[ARGV[i]] ~= nil and said[ARGV[i]] ~= ARGV[i + 1] then news[ARGV[i]] = ARGV[i + 1] end
end
redis.call('HSET', key, 'boot', boot, 'beat_at', iso(now), unpack(card))
redis.call('PEXPIRE', key, ARGV[5])
redis.call('ZADD', TAG .. 'agents', text(now), id)
local reported = TAG .. 'reported:' .. id
if ARGV[7] ~= '' and (finite(soft('GET', reported)) or 0) < tonumber(ARGV[6]) then
  for capability, line in string.gmatch(ARGV[7], '(%S+)([^\n]*)') do
    local counts = {}
    for word in string.gmatch(line, '%S+') do counts[#counts + 1] = word end
    count_tasks(capability, counts, now)
  end
  redis.call('SET', reported, ARGV[6], 'PX', 3600000)
end
local out = {known and 'ok' or 'back', text(now)}
if not known or news.capabilities then
  withdrawn(id)
  offer(id, {unpack(ARGV, last + 1)})
end
for i = last + 1, #ARGV do
  if soft('HGET', TAG .. 'cap:' .. ARGV[i], 'paused') then out[#out + 1] = ARGV[i] end
end
if not known then
  soft('ZREM', TAG .. 'vanished', id)
  local epoch = finite(soft('HGET', TAG .. 'meta', 'epoch')) or 0
  if epoch < tonumber(ARGV[3]) then soft('HSET', TAG .. 'meta', 'epoch', ARGV[3]) end
  note_member('joined', id, card, 'reason', 'back', 'at', iso(now))
  event('agent.back', 'agent', id, 'at', iso(now))
  if redis.call('ZCARD', TAG .. 'agents') == 1 then
    -- The first in an empty registry: it may have been lost, and whoever lives need not wait for his turn to come back.
    soft('XADD', TAG .. 'control', 'MAXLEN', '~', 1000, '*', 'type', 'beat', 'by', id, 'at', iso(now))
  end
elseif next(news) then
  note_member('changed', id, card, 'at', iso(now))
end
return out
