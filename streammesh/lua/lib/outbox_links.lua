-- Chains the writes of an SQL outbox relay, so that a shard's position proves that it has all earlier rows.
-- Only relays pass a link, so other roles need no permission for its keys.

-- Moves the position from the link's previous value to its next one. Returns false if the position is another one, and
-- the caller must then write nothing. A link is `<key> <previous> <next>`. For a row that is sent again after a loss,
-- `<ms> <key>` follows: a marker that keeps the run's at-most-once steps in doubt for that long.
local function follow_link(link)
  local key, previous, position, doubt_ms, doubt_key = string.match(link, '^(%S+) (%d+) (%d+) ?(%d*) ?(.*)$')
  if (redis.call('GET', key) or '0') ~= previous then return false end
  redis.call('SET', key, position)
  if doubt_ms ~= '' and not redis.call('SET', doubt_key, '1', 'NX', 'PX', doubt_ms) then
    redis.call('PEXPIRE', doubt_key, doubt_ms, 'GT')
  end
  return true
end
