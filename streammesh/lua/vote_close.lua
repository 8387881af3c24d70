#!lua flags=allow-oom
-- Closes a vote that has reached its deadline or is cancelled. Any agent or client may call this.
-- Uses votes
-- KEYS 1 prefix of the shard of the vote
-- ARGV 1 vote ID  2 who closes  3 '1' to cancel the vote
-- Returns {state ('open' before the deadline, or 'missing'), result as JSON ('' while open), ms until the next check}
-- Idempotent: closing twice returns the first outcome.
-- Called by voting.votes.Votes.close
local id, now = ARGV[1], clock()
local key = vote_key(id)
local vote = fields(redis.call('HGETALL', key))
if vote.state ~= 'open' then
  soft('ZREM', TAG .. 'due', 'vote ' .. id)
  return {vote.state or 'missing', vote.result or '', 0}
end
redis.call('HLEN', ballots_key(id))
if ARGV[3] == '1' and not vote.cancel then
  vote.cancel = ARGV[2]
  redis.call('HSET', key, 'cancel', vote.cancel)
end
local state, left = evaluate_vote(id, vote, false, ARGV[2], now)
return {state, redis.call('HGET', key, 'result') or '', left}
