#!lua
-- Opens an auction and calls for bids.
-- Uses auctions
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID  2 number of terms, then the terms as name/value pairs, then the bidders' IDs
--      Required terms: capability, payload (JSON), window and confirm (ms), weights (JSON: term -> weight), fallback
--      (queue | wait | none)
--      Optional terms: min_score, deadline (ms from now), scorer (the client that scores the bids), waiters,
--      correlation, causation, traceparent, hops, via, bounds, latest (an upper limit of the deadline), and
--      header.<name> for the task
-- Returns 'ok' | 'duplicate <state>' | 'conflict <state>' (nothing changed: the ID exists with another capability or
--      payload) | 'refused <guard> <limit>' (the flow has exceeded a limit)
-- Called by auctions.auctions.Auctions.open
local terms = {}
local first = 3 + 2 * tonumber(ARGV[2])
for i = 3, first - 1, 2 do terms[ARGV[i]] = ARGV[i + 1] end
return open_auction(ARGV[1], terms, {unpack(ARGV, first)}, clock())
