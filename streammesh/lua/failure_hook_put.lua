#!lua flags=allow-oom
-- Stores the `on_failure` capabilities that an agent declares.
-- KEYS 1 prefix of the shard
-- ARGV two values per capability: its name, and the capability of its failure tasks (or '' if it has none)
-- Returns 'ok'
-- Called by tasks.failure_hooks.FailureHooks.declare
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
