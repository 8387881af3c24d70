#!lua flags=allow-oom
-- Ends a subscription. Releases the member's pending messages to the group, and deletes its consumer once it has none.
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2 group ('' for a cursor reader)  3 member
-- Returns 'ok' | 'kept' (too many messages for one call; the rest are redelivered when their leases expire)
-- Called by messaging.topics.Topics.leave
local stream, group, member = TAG .. 'topic:' .. ARGV[1], ARGV[2], ARGV[3]
if group == '' then
  redis.call('ZREM', stream .. ':readers', member)
  return 'ok'
end
local pending = redis.pcall('XPENDING', stream, group, '-', '+', 1000, member)
if pending.err then return 'ok' end
for _, delivery in ipairs(pending) do
  -- Assign the entry to a placeholder consumer, with an idle time longer than any lease.
  redis.call('XCLAIM', stream, group, '-', 0, delivery[1], 'IDLE', 86400000, 'JUSTID')
end
if redis.call('XPENDING', stream, group, '-', '+', 1, member)[1] then return 'kept' end
redis.call('XGROUP', 'DELCONSUMER', stream, group, member)
return 'ok'
