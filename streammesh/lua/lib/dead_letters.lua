-- Dead letters.

-- {id, capability, attempts, reason, why} of each letter of this call, for the log of the agent that made it.
local LETTERS = {}

-- Writes a dead letter; returns its entry id, or '' where the key of the letters holds another type.
local function write_dead_letter(capability, id, payload, reason, why, attempts, agent, at)
  LETTERS[#LETTERS + 1] = {id, capability, attempts or '0', reason, why}
  soft('SADD', TAG .. 'caps', capability)
  local stream = TAG .. 'dead:' .. capability
  local place = redis.pcall('XADD', stream, '*', 'id', id, 'payload', payload or '{}', 'reason', reason,
    'error', why, 'attempts', attempts or '0', 'agent', agent or '', 'at', at)
  if type(place) ~= 'table' then
    soft('ZADD', TAG .. 'letters', string.match(place, '%d+'), capability)
    return place
  end
  -- Not a stream: one letter that cannot be kept must not hold up all outcomes that travel with it. The record tells.
  event('stream.unusable', 'stream', stream, 'task', id, 'msg', place.err, 'at', at)
  return ''
end
