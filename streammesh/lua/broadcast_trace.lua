#!lua flags=allow-oom
-- Records in a flow's trace that an agent handled a broadcast, and the outcome. A repeated call adds a duplicate.
-- Uses runaway_limits
-- KEYS 1 prefix of shard 0
-- ARGV 1 flow  2 message ID  3 agent  4 'replied' | 'failed'  5 error
-- Returns 'ok'
-- Called by messaging.messages.Messages.heard
record_in_flow(ARGV[1], {heard = ARGV[3], id = ARGV[2], state = ARGV[4], at = iso(clock()),
  error = ARGV[5] ~= '' and ARGV[5] or nil})
return 'ok'
