#!lua flags=allow-oom
-- Removes runs from the archive queue, and lets each expire when its retention ends.
-- Uses archive_queue, archive_attempts, record_index
-- KEYS 1 prefix of the shard
-- ARGV four values per run: queue member; the version that was archived, '' if none was, or 'off' to skip the archive;
--      the key of its object or ''; the ms after which the run is offered again instead, to check that object, or 0
-- Returns for each: 'ok' | 'gone' (the run no longer waits) | 'changed' (another version waits, and stays queued)
-- Called by runs.archive.queue.ArchiveQueue.release
local now = clock()

local function release(id, version, object, hold)
  if redis.call('ZSCORE', archive_queue(), id) then
    if hold ~= '0' then
      forget_attempts(id)
      redis.call('ZADD', archive_queue(), text(now + tonumber(hold)), id)
      return 'ok'
    end
    if object ~= '' and redis.call('EXISTS', archive_state()) == 1 then
      redis.call('HSET', archive_state(), 'last', object)
    end
  end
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
end

local replies = {}
for i = 1, #ARGV, 4 do replies[#replies + 1] = release(unpack(ARGV, i, i + 3)) end
return replies
