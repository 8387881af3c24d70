#!lua flags=allow-oom
-- Deletes messages of a topic, and notes their numbers, so that no subscriber takes them for trimmed messages.
-- Uses topic_retention
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2.. entries
-- Returns 'ok'
-- Called by erasure.topic_messages.TopicMessages.delete
local stream = TAG .. 'topic:' .. ARGV[1]
for i = 2, #ARGV do
  local entry = redis.call('XRANGE', stream, ARGV[i], ARGV[i])[1]
  local number = entry and finite(fields(entry[2]).number)
  if number then redis.call('ZADD', stream .. ':erased', text(number), text(number)) end
end
redis.call('PEXPIRE', stream .. ':erased', TOPIC_RETENTION_MS)
local groups = redis.pcall('XINFO', 'GROUPS', stream)
for _, group in ipairs(groups.err and {} or groups) do
  redis.call('XACK', stream, fields(group).name, unpack(ARGV, 2))
end
redis.call('XDEL', stream, unpack(ARGV, 2))
return 'ok'
