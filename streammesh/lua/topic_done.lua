#!lua flags=allow-oom
-- Acknowledges a topic message for a group member. A failed message becomes a dead letter of `inbox`.
-- Uses dead_letters, runaway_limits
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2 group  3 member  4 entry  5 'replied' | 'dead'  6 error
-- Returns 'ok' (also if already acknowledged) | 'lost' (nothing changed: another member holds the message)
-- Called by messaging.topics.Topics.done
local stream, group, member, entry = TAG .. 'topic:' .. ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local delivery = redis.pcall('XPENDING', stream, group, entry, entry, 1)
if delivery.err or not delivery[1] then return 'ok' end
if delivery[1][2] ~= member then return 'lost' end
local at = iso(clock())
redis.call('XACK', stream, group, entry)
local got = redis.call('XRANGE', stream, entry, entry)[1]
local message = got and fields(got[2]) or {}
local dead = ARGV[5] == 'dead'
if message.correlation then
  record_in_flow(message.correlation, {heard = member, id = message.id, state = ARGV[5], at = at,
    error = dead and ARGV[6] or nil})
end
if dead then
  write_dead_letter('inbox', message.id or entry, message.payload, 'message_failed',
    'message ' .. ARGV[1] .. ', group ' .. group .. ': ' .. ARGV[6], text(delivery[1][4]), member, at)
end
return 'ok'
