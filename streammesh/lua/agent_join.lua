#!lua flags=allow-oom
-- Registers an agent under a new epoch, which makes its ID unique: <name>.<epoch>.
-- Uses members
-- KEYS 1 prefix of shard 0
-- ARGV 1 name  2 boot token (known only to this process)  3 lease ms  4 number of card pairs, then the pairs, then the
--      capabilities
-- Returns {agent ID, now in ms}, or {'unreadable', stored value} if the last epoch is not a valid number
-- Called by registry.registry.Registry.join
local now = clock()
local type_error = check_types('meta', 'hash', 'agents', 'zset')
if type_error then return type_error end
local before = redis.call('HGET', TAG .. 'meta', 'epoch')
if before and (#before > 15 or string.find(before, '[^0-9]')) then return {'unreadable', before} end
local epoch = redis.call('HINCRBY', TAG .. 'meta', 'epoch', 1)
local id = ARGV[1] .. '.' .. text(epoch)
-- The ID is new, so any key under it is a leftover.
redis.call('DEL', TAG .. 'agent:' .. id)
local card = {'name', ARGV[1], 'epoch', epoch, 'boot', ARGV[2], 'joined_at', iso(now)}
local last = 4 + 2 * tonumber(ARGV[4])
for i = 5, last do card[#card + 1] = ARGV[i] end
redis.call('HSET', TAG .. 'agent:' .. id, unpack(card))
redis.call('PEXPIRE', TAG .. 'agent:' .. id, ARGV[3])
redis.call('ZADD', TAG .. 'agents', text(now), id)
offer(id, {unpack(ARGV, last + 1)})
note_member('joined', id, card, 'reason', 'new', 'at', iso(now))
event('agent.joined', 'agent', id, 'at', iso(now))
return {id, text(now)}
