#!lua flags=allow-oom
-- Ranks the bids by the initiator's scores, and awards the work to the best bidder.
-- Uses auctions
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID, then (bidder, score) pairs
-- Returns 'ok' | 'late' (already decided or ended) | 'missing' | 'invalid' (a score is not a number)
-- Called by auctions.auctions.Auctions._score
local id = ARGV[1]
local now = clock()
local auction = fields(redis.call('HGETALL', TAG .. 'auction:' .. id))
if not auction.state then return 'missing' end
if auction.state ~= 'deciding' then return 'late' end
local scores = {}
for i = 2, #ARGV, 2 do
  local number = string.find(ARGV[i + 1], '^-?%d') and tonumber(ARGV[i + 1])
  if not number or number ~= number or math.abs(number) > 1e12 then return 'invalid' end
  scores[ARGV[i]] = number
end
local bids, scored = bids_of(id), {}
for _, bid in ipairs(bids) do
  bid.score = scores[bid.bidder]
  if bid.score then scored[#scored + 1] = bid end
end
award_work(id, auction, scored, now)
return 'ok'
