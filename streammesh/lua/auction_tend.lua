#!lua flags=allow-oom
-- Advances auctions that are due, or that wait for an agent that has died.
-- Uses auctions
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID, or '' for all unfinished auctions  2.. IDs of dead agents
-- Returns the ms until the next check, or '' if none is needed
-- Called by auctions.auctions.Auctions.tend
local now = clock()
local dead = {}
for i = 2, #ARGV do dead[ARGV[i]] = true end
if ARGV[1] ~= '' then return tend_auction(ARGV[1], dead, now) end
local soonest = ''
for _, id in ipairs(redis.call('ZRANGE', TAG .. 'auctions', 0, 999)) do
  local wait = tend_auction(id, dead, now)
  if wait ~= '' and (soonest == '' or tonumber(wait) < tonumber(soonest)) then soonest = wait end
end
return soonest
