#!lua flags=allow-oom
-- Renews a group member's messages and delivers more: first those whose lease has expired, then new ones. A message
-- that has reached the delivery limit becomes a dead letter of `inbox`. A declared subscription has no such limit,
-- because it runs no user code that the message could crash.
-- Uses streams, dead_letters, topic_retention
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2 group  3 member  4 number of messages (0 to only renew)  5 lease ms  6 delivery limit
--      7.. entries that the member holds
-- Returns {held entries that another member now owns, newest entry, number of messages trimmed unread, oldest retained
--      entry, items as {entry, delivery count, fields and values}}
-- Called by messaging.topics.Topics.take
local now = clock()
local stream, counts = TAG .. 'topic:' .. ARGV[1], TAG .. 'topics'
local group, member, left, lease = ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5]
local position_field = ARGV[1] .. ' ' .. group
local lost, items, missed = {}, {}, 0
for i = 7, #ARGV do
  local delivery = redis.pcall('XPENDING', stream, group, ARGV[i], ARGV[i], 1)
  if not delivery.err and delivery[1] then
    if delivery[1][2] == member then
      redis.pcall('XCLAIM', stream, group, member, 0, ARGV[i], 'JUSTID')
    else
      lost[#lost + 1] = ARGV[i]
    end
  end
end
local pending = left > 0 and redis.pcall('XPENDING', stream, group, 'IDLE', lease, '-', '+', left) or {}
for _, delivery in ipairs(pending.err and {} or pending) do
  local got = redis.call('XRANGE', stream, delivery[1], delivery[1])[1]
  local message = got and fields(got[2])
  if not got then
    -- The message was trimmed while it was pending.
    redis.call('XACK', stream, group, delivery[1])
    missed = missed + 1
  elseif delivery[4] >= tonumber(ARGV[6]) and not is_declared(ARGV[1], group) then
    redis.call('XACK', stream, group, delivery[1])
    write_dead_letter('inbox', message.id or delivery[1], message.payload, 'message_poison', 'message ' .. ARGV[1] ..
      ': ' .. delivery[4] .. ' members of group ' .. group .. ' did not finish it; the last was ' .. delivery[2],
      text(delivery[4]), delivery[2], iso(now))
    event('topic.poison', 'topic', ARGV[1], 'group', group, 'message', message.id or delivery[1], 'correlation',
      message.correlation or '', 'at', iso(now))
  else
    local claimed = redis.call('XCLAIM', stream, group, member, lease, delivery[1])
    if claimed[1] and claimed[1][2] then
      items[#items + 1] = {delivery[1], delivery[4] + 1, got[2]}
      left = left - 1
    end
  end
end
if left > 0 then
  local got = redis.pcall('XREADGROUP', 'GROUP', group, member, 'COUNT', left, 'STREAMS', stream, '>')
  if type(got) == 'table' and got.err then
    -- The topic or its group was lost or deleted. Recreate the group at the oldest retained entry.
    redis.call('XGROUP', 'CREATE', stream, group, '0', 'MKSTREAM')
    redis.call('HDEL', counts, position_field)
    event('stream.group_recreated', 'stream', stream, 'group', group, 'at', iso(now))
    got = redis.call('XREADGROUP', 'GROUP', group, member, 'COUNT', left, 'STREAMS', stream, '>')
  end
  for _, e in ipairs(got and got[1] and got[1][2] or {}) do
    local number = tonumber(fields(e[2]).number)
    if number then
      local last = tonumber(redis.call('HGET', counts, position_field) or number - 1)
      if number > last + 1 then
        missed = missed + number - last - 1 - redis.call('ZCOUNT', stream .. ':erased', last + 1, number - 1)
      end
      redis.call('HSET', counts, position_field, text(number))
    end
    items[#items + 1] = {e[1], 1, e[2]}
  end
  if #items == 0 then
    -- Delete the consumers of long-dead members once they have nothing pending.
    for _, flat in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
      local consumer = fields(flat)
      if consumer.pending == 0 and consumer.idle > 20 * lease and consumer.name ~= member then
        redis.call('XGROUP', 'DELCONSUMER', stream, group, consumer.name)
      elseif consumer.pending > 0 and consumer.idle <= 0 and consumer.name ~= member then
        restart_idle_times(stream, group, consumer.name, consumer.pending)
      end
    end
  end
end
local newest = redis.call('XREVRANGE', stream, '+', '-', 'COUNT', 1)[1]
local first = missed > 0 and redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
return {lost, newest and newest[1] or '0-0', missed, first and first[1] or '', items}
