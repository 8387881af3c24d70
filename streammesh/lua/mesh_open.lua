#!lua flags=allow-oom
-- Creates a mesh, or returns the metadata of an existing one.
-- KEYS 1 prefix of shard 0
-- ARGV 1 layout version  2 number of shards for a new mesh  3 their hash tags
--      4 'checked' if it has passed the persistence check
-- Returns {'ok' | 'created', layout, shards, 'movable' (a test mesh with a movable clock) or '', tags, creation time}
-- Called by client.services.create_mesh
local meta = TAG .. 'meta'
local stored = redis.call('HMGET', meta, 'layout', 'shards', 'clock', 'tags', 'created_at', 'persistence')
if ARGV[4] == 'checked' and not stored[6] then
  -- A producer may only read this key, and leaves the record to an agent. Asking first keeps the ACL log clean.
  local known, allowed = pcall(_G.redis.acl_check_cmd, 'HSET', meta, 'persistence', 'checked')
  if allowed or not known then try('HSET', meta, 'persistence', 'checked') end
end
if stored[1] and stored[2] == '1' and not stored[4] then
  -- This mesh predates the `tags` field and the index of capabilities with dead letters. Add both.
  for _, capability in ipairs(soft('SMEMBERS', TAG .. 'caps') or {}) do
    local last = soft('XREVRANGE', TAG .. 'dead:' .. capability, '+', '-', 'COUNT', 1) or {}
    if last[1] then soft('ZADD', TAG .. 'letters', string.match(last[1][1], '%d+'), capability) end
  end
  stored[4] = string.sub(TAG, 2, -3)
  soft('HSET', meta, 'tags', stored[4])
end
if stored[1] then return {'ok', stored[1], stored[2], stored[3] or '', stored[4] or '', stored[5] or ''} end
local at = iso(clock())
redis.call('HSET', meta, 'layout', ARGV[1], 'shards', ARGV[2], 'tags', ARGV[3], 'created_at', at, 'packing', 'on')
return {'created', ARGV[1], ARGV[2], '', ARGV[3], at}
