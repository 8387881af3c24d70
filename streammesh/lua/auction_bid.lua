#!lua flags=allow-oom
-- Records a bidder's answer. Its last answer before the close counts. The auction is decided once all have answered.
-- Uses auctions
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID  2 bidder (agent ID)  3 'bid' | 'refusal'  4 eta  5 cost  6 quality  7 free slots
--      8 reason for a refusal. ARGV 4 to 7 are numbers from 0 to 10^12, or '' if omitted.
-- Returns {status, ms until the next check or ''}. The status is 'ok' | 'late' | 'foreign' (the agent was not invited)
--      | 'invalid' | 'missing'
-- Called by auctions.auctions.Auctions.bid
local id, bidder, kind = ARGV[1], ARGV[2], ARGV[3]
local key = TAG .. 'auction:' .. id
local now = clock()
local auction = fields(redis.call('HGETALL', key))
if not auction.state then return {'missing', ''} end

local function refuse(status, what)
  audit_auction(id, status, now, 'bidder', string.sub(bidder, 1, 128), 'what', what)
  return {status, ''}
end

if not string.find(' ' .. auction.bidders .. ' ', ' ' .. bidder .. ' ', 1, true) or bidder == '' then
  return refuse('foreign', kind)
end
local parts = {'"kind":"' .. (kind == 'bid' and 'bid' or 'refusal') .. '"'}
for i, name in ipairs({'eta', 'cost', 'quality', 'free'}) do
  local value = ARGV[3 + i]
  if value ~= '' then
    local number = #value <= 32 and (string.match(value, '^%d+%.?%d*$')
      or string.match(value, '^%d+%.?%d*[eE][+-]?%d+$')) and tonumber(value)
    if not number or number ~= number or number > 1e12 then
      return refuse('invalid', name .. ' ' .. string.sub(value, 1, 40))
    end
    parts[#parts + 1] = '"' .. name .. '":' .. value
  end
end
if kind ~= 'bid' and kind ~= 'refusal' then return refuse('invalid', 'kind') end
if #ARGV[8] > 500 then return refuse('invalid', 'reason') end
if kind == 'refusal' then parts[#parts + 1] = '"reason":' .. cjson.encode(ARGV[8]) end
local answered = '{' .. table.concat(parts, ',')
if auction.state ~= 'open' then
  -- A retry after a lost reply is not a late bid.
  local stored = redis.call('HGET', TAG .. 'bids:' .. id, bidder) or ''
  if string.sub(stored, 1, #answered) == answered then return {'ok', ''} end
  return refuse('late', kind)
end
redis.call('HSET', TAG .. 'bids:' .. id, bidder, answered .. ',"at":"' .. iso(now) .. '"}')
audit_auction(id, kind, now, 'bidder', bidder)
return {'ok', tend_auction(id, {}, now)}
