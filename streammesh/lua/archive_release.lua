#!lua flags=allow-oom
-- Removes a run from the archive queue, and lets it expire when its retention ends.
-- Uses archive_queue, archive_attempts, record_index
-- KEYS 1 prefix of the shard
-- ARGV 1 queue member  2 the version of the run that was archived, '' if none was, or 'off' to skip the archive
-- Returns 'ok' | 'gone' (the run no longer waits) | 'changed' (another version of the run waits, and stays queued)
-- Called by runs.archive.queue.ArchiveQueue.release
local now = clock()
local id, version = ARGV[1], ARGV[2]
local copy = string.match(id, '^replaced (.+)$')
if copy then
  forget_attempts(id)
  redis.call('DEL', TAG .. 'journal:' .. copy, TAG .. 'large:' .. copy)
  return redis.call('ZREM', archive_queue(), id) == 1 and 'ok' or 'gone'
end
local key = TAG .. 'run:' .. id
local run = soft('HMGET', key, 'archive', 'state', 'finished_at', 'generation', 'retries') or {}
local expires = finite(run[1])
if expires and version ~= 'off' and version ~= (run[3] or '') .. ' ' .. (run[4] or '') .. ' ' .. (run[5] or '') then
  return 'changed'
end
redis.call('ZREM', archive_queue(), id)
forget_attempts(id)
-- The record was deleted by hand. The run's other keys have no expiry.
if not run[2] then redis.call('DEL', TAG .. 'journal:' .. id, TAG .. 'large:' .. id) end
if not expires then return 'gone' end
if version == 'off' then redis.call('HDEL', key, 'archive') else redis.call('HSET', key, 'archive', 'done') end
if expires >= 0 then
  for _, kept in ipairs(keys_of_run(id)) do redis.call('PEXPIRE', kept, text(math.max(expires - now, 0))) end
  visit_finished_run(id, run[2], expires, now)
end
return 'ok'
