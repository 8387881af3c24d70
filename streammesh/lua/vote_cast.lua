#!lua flags=allow-oom
-- Records a ballot, and closes the vote if the ballot decides it.
-- Uses votes
-- KEYS 1 prefix of the shard of the vote
-- ARGV 1 vote ID  2 agent  3 round ('' for the current one)  4 ballot (see lib/votes.lua)  5 the voter's reply (JSON)
-- Returns {status, vote state, ms until the next check}. The status is 'ok' | 'invalid' (stored, but not counted) |
--      'duplicate' | 'foreign' (not in the electorate) | 'closed' | 'missing'
-- Idempotent: repeating a ballot returns 'ok'.
-- Called by voting.votes.Votes.cast
return cast(ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], clock())
