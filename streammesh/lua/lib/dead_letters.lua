-- Dead letters.
-- Uses large_values

-- {id, capability, attempts, reason, why} for each dead letter that this call wrote. The calling agent logs them.
local LETTERS = {}

-- Writes a dead letter. Returns its entry ID, or '' if the key has the wrong type.
local function write_dead_letter(capability, id, payload, reason, why, attempts, agent, at)
  LETTERS[#LETTERS + 1] = {id, capability, attempts or '0', reason, why}
  soft('SADD', TAG .. 'caps', capability)
  local stream = TAG .. 'dead:' .. capability
  local entry = redis.pcall('XADD', stream, '*', 'id', id, 'payload', payload or '{}', 'reason', reason,
    'error', why, 'attempts', attempts or '0', 'agent', agent or '', 'at', at)
  if type(entry) ~= 'table' then
    soft('ZADD', TAG .. 'letters', string.match(entry, '%d+'), capability)
    hold_value('dead', capability .. ' ' .. entry, payload)
    return entry
  end
  -- One unwritable dead letter must not block the rest of the batch. The task record still has the error.
  event('stream.unusable', 'stream', stream, 'task', id, 'msg', entry.err, 'at', at)
  return ''
end
