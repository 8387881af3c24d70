#!lua flags=allow-oom
-- Applies the next piece of the steps that run_retry has deferred. It is separate from run_release, which producers
-- call, because they may not delete dead letters.
-- Uses chunks, retry_steps, deferred_releases
-- KEYS 1 prefix of the shard
-- ARGV none
-- Returns the number of applied entries. Each is `retry <run> <token> <step>`.
-- Called by runs.run_store.Journal.finish_releases
local now, readers, applied = clock(), {}, 0
for _, entry in ipairs(redis.call('LRANGE', releases_key(), '0', text(RELEASES.left - 1))) do
  local root, token, step = string.match(entry, '^retry (%S+) (%S+) (.*)$')
  if not root then break end
  apply_deferred_step(root, token, cjson.decode(step), readers, now)
  applied = applied + 1
end
redis.call('LTRIM', releases_key(), text(applied), '-1')
tell_readers(readers)
return applied
