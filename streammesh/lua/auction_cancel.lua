#!lua flags=allow-oom
-- Cancels an auction. If its task is running, asks the agent to stop it.
-- Uses auction_endings
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID  2 who cancels
-- Returns 'ok' | 'running <agent>' (the agent was asked to stop) | 'closed <state>' | 'missing'
-- Called by auctions.auctions.Auctions.cancel
return cancel_auction(ARGV[1], ARGV[2], clock())
