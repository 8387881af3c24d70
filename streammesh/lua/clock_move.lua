#!lua flags=allow-oom
-- Advances the clock of one shard of a mesh under test. Heartbeat and sweep times advance too, so no lease expires.
-- KEYS 1 prefix of the shard
-- ARGV 1 total offset from the Redis clock in ms. The offset never decreases.
-- Returns the new time in ms
-- Called by testing.clock.MeshClock._move
local key = TAG .. 'clock'
local before = tonumber(redis.call('GET', key)) or 0
local step_ms = math.max(0, tonumber(ARGV[1]) - before)
if redis.call('EXISTS', TAG .. 'meta') == 1 then redis.call('HSET', TAG .. 'meta', 'clock', 'movable') end
for _, beats in ipairs({TAG .. 'agents', TAG .. 'inboxes'}) do
  for _, agent in ipairs(redis.call('ZRANGE', beats, 0, -1)) do redis.call('ZINCRBY', beats, text(step_ms), agent) end
end
for _, name in ipairs({'tick', 'grace', 'held'}) do
  local stored = redis.call('HGET', TAG .. 'sweep', name)
  if stored then redis.call('HSET', TAG .. 'sweep', name, text(tonumber(stored) + step_ms)) end
end
redis.call('SET', key, text(before + step_ms))
return text(clock())
