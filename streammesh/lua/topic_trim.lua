#!lua flags=allow-oom
-- Trims the backlog of a topic with declared subscriptions, which would stay if nothing more were published.
-- Uses topic_retention
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2 approximate number of messages to retain
-- Returns the number of deleted messages
-- Called by messaging.topics.Topics.trim
local stream, kept = TAG .. 'topic:' .. ARGV[1], tonumber(ARGV[2])
local before = soft('XLEN', stream) or 0
if before <= kept then return 0 end
trim_topic(ARGV[1], kept, clock())
return before - redis.call('XLEN', stream)
