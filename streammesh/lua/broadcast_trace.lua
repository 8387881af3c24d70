#!lua flags=allow-oom
-- Writes into the story of its flow that somebody heard a broadcast, and how that went. Called again, it is told again.
-- Uses runaway_limits
-- KEYS 1 prefix of shard 0
-- ARGV 1 flow  2 message  3 who  4 'replied' | 'failed'  5 why
-- Returns 'ok'
-- Called by messaging.messages.Messages.heard
record_in_flow(ARGV[1], {heard = ARGV[3], id = ARGV[2], state = ARGV[4], at = iso(clock()), error = ARGV[5] ~= ''
  and ARGV[5]
  or nil})
return 'ok'
