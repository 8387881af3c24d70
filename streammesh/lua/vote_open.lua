#!lua
-- Opens a vote or a collection of answers, and asks its voters.
-- Uses votes
-- KEYS 1 prefix of the shard of its id
-- ARGV 1 vote ID  2.. fields and values of its hash (see motions.Motion.fields). `lasts` is in ms, and `electorate` is
--      'agent weight agent weight …'.
-- Returns {status, vote state, result as JSON ('' while open)}. The status is 'ok' | 'known' (the vote exists, and only
--      its waiters changed) | 'conflict' (another vote has this ID)
-- Called by voting.votes.Votes.open
local vote = {}
for i = 2, #ARGV, 2 do vote[ARGV[i]] = ARGV[i + 1] end
return open_vote(ARGV[1], vote, clock())
