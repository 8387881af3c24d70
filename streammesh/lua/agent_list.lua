#!lua flags=no-writes
-- Lists the live agents, with the fields that routing uses. Read-only.
-- KEYS 1 prefix of shard 0
-- ARGV 1 first index, from 0, ordered by oldest heartbeat  2 last index (-1 for all)
-- Returns {now in ms, newest entry ID of the members feed (or '0-0'), then per agent {ID, last heartbeat in ms, name,
--      epoch, capabilities, types, state, slots, busy, lease, skills}}
-- Called by registry.roster.Roster.look
local type_error = check_types('agents', 'zset')
if type_error then return type_error end
local newest = redis.pcall('XREVRANGE', TAG .. 'members', '+', '-', 'COUNT', 1)
local reply = {text(clock()), newest[1] and newest[1][1] or '0-0'}
local scored = redis.call('ZRANGE', TAG .. 'agents', ARGV[1], ARGV[2], 'WITHSCORES')
for i = 1, #scored, 2 do
  local card = redis.pcall('HMGET', TAG .. 'agent:' .. scored[i], 'name', 'epoch', 'capabilities', 'types', 'state',
    'slots', 'busy', 'lease', 'skills')
  -- Work cannot be routed to an agent with an unreadable card or ID.
  if not card.err and card[1] and string.find(scored[i], '^[%w._%-]+$') then
    local row = {scored[i], text(finite(scored[i + 1]) or 0)}
    for j = 1, 9 do row[j + 2] = card[j] or '' end
    reply[#reply + 1] = row
  end
end
return reply
