#!lua flags=no-writes
-- Says who is alive, with what others choose by. Changes nothing.
-- KEYS 1 prefix of shard 0
-- ARGV 1 first of those wanted, counted from 0 in the order of their beats, oldest first  2 last of them (-1 for all)
-- Returns {ms now, the newest entry of the members feed ('0-0' without one), then {id, ms of its last beat, name,
--          epoch, capabilities, types, state, slots, busy, lease, skills} for each}
-- Called by registry.roster.Roster.look
local wrong = check_types('agents', 'zset')
if wrong then return wrong end
local newest = redis.pcall('XREVRANGE', TAG .. 'members', '+', '-', 'COUNT', 1)
local out = {text(clock()), newest[1] and newest[1][1] or '0-0'}
local scored = redis.call('ZRANGE', TAG .. 'agents', ARGV[1], ARGV[2], 'WITHSCORES')
for i = 1, #scored, 2 do
  local card = redis.pcall('HMGET', TAG .. 'agent:' .. scored[i], 'name', 'epoch', 'capabilities', 'types', 'state',
    'slots', 'busy',
    'lease', 'skills')
  -- Whose card or id cannot be read is nobody that work could be given to.
  if not card.err and card[1] and string.find(scored[i], '^[%w._%-]+$') then
    local row = {scored[i], text(finite(scored[i + 1]) or 0)}
    for j = 1, 9 do row[j + 2] = card[j] or '' end
    out[#out + 1] = row
  end
end
return out
