#!lua flags=allow-oom
-- Stores the `on_failure` capabilities and the retentions that an agent declares.
-- KEYS 1 prefix of the shard
-- ARGV fields and values, as tasks.endings.ending_fields returns them. The value '' deletes its field.
-- Returns 'ok'
-- Called by tasks.endings.Endings.declare
local key = TAG .. 'cap:~on_failure'
local stored = fields(soft('HGETALL', key) or {})
for i = 1, #ARGV, 2 do
  if ARGV[i + 1] ~= '' then
    soft('HSET', key, ARGV[i], ARGV[i + 1])
  elseif stored[ARGV[i]] then
    redis.call('HDEL', key, ARGV[i])
  end
end
return 'ok'
