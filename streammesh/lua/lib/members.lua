-- The agent registry and its members feed.

-- The card fields that are copied to the feed, so that its readers need not fetch the card.
local FEED_FIELDS = {name = true, epoch = true, capabilities = true, types = true, state = true, slots = true,
  lease = true, skills = true}

-- Registers the list of capabilities that an agent offers.
local function offer(id, capabilities)
  for _, capability in ipairs(capabilities) do
    soft('SADD', TAG .. 'cap:' .. capability .. ':agents', id)
    soft('SADD', TAG .. 'caps', capability)
  end
  soft('HSET', TAG .. 'offers', id, table.concat(capabilities, ' '))
end

-- Unregisters all capabilities of an agent, and returns them as a space-separated string.
local function withdraw_offers(id)
  local offered = soft('HGET', TAG .. 'offers', id) or ''
  for capability in string.gmatch(offered, '%S+') do soft('SREM', TAG .. 'cap:' .. capability .. ':agents', id) end
  soft('HDEL', TAG .. 'offers', id)
  return offered
end

-- Removes an agent that is known to be gone, so that its work can be reassigned immediately.
local function remove_agent(id, reason, now)
  local card, at = TAG .. 'agent:' .. id, iso(now)
  local lease_left_ms = math.max(0, redis.call('PTTL', card))
  redis.call('ZREM', TAG .. 'agents', id)
  local offered = withdraw_offers(id)
  redis.call('DEL', card)
  -- Keep the mark until the lease would have expired, when the entries are idle long enough anyway. Keep it for at
  -- least a minute: the caller may die before taking over, and during the grace period only marked agents lose their
  -- work.
  soft('ZADD', TAG .. 'vanished', text(now + math.max(lease_left_ms, 60000)), id)
  soft('PEXPIRE', TAG .. 'vanished', 86400000)
  soft('XADD', TAG .. 'control', 'MAXLEN', '~', 1000, '*', 'type', 'vanished', 'agent', id, 'at', at)
  soft('XADD', TAG .. 'members', 'MAXLEN', '~', 10000, '*', 'type', 'died', 'agent', id, 'reason', reason,
    'capabilities', offered, 'at', at)
end

-- Appends an entry of type `kind` to the members feed. `card` is a flat list of the agent's fields.
local function note_member(kind, id, card, ...)
  local args = {'type', kind, 'agent', id, ...}
  for i = 1, #card, 2 do
    if FEED_FIELDS[card[i]] then
      args[#args + 1] = card[i]
      args[#args + 1] = card[i + 1]
    end
  end
  soft('XADD', TAG .. 'members', 'MAXLEN', '~', 10000, '*', unpack(args))
end
