-- Keeps finished runs in Redis until an agent has archived them. See runs/archive/archiver.py.
-- Uses journal, large_values, record_index
--
-- The `archive` field of a finished run is the epoch ms at which its retention ends (-1 for never) while it is queued.
-- It is 'done' if the run is archived, or if its workflow has opted out.
-- The key names start with `started:`, and no further commands are used, so that existing ACL rules cover them.

-- This hash exists while the archive is on.
local function archive_state() return TAG .. 'started:~archive:state' end

local function archive_queue() return TAG .. 'started:~archive:queue' end

-- The workflows that opt out. Agents write this hash even while the archive is off.
local function archive_excluded() return TAG .. 'started:~archive:excluded' end

local function keys_of_run(id) return {TAG .. 'run:' .. id, TAG .. 'journal:' .. id, TAG .. 'large:' .. id} end

local function is_excluded_from_archive(workflow, version)
  return soft('HEXISTS', archive_excluded(), versioned_name(workflow, version)) == 1
end

-- Queues a finished run whose keys have no expiry. Returns whether it was queued.
local function queue_for_archive(id, workflow, version, expires, now)
  if is_excluded_from_archive(workflow, version) then
    redis.call('HSET', TAG .. 'run:' .. id, 'archive', 'done')
    return false
  end
  if not soft('ZADD', archive_queue(), text(now), id) then return false end
  redis.call('HSET', TAG .. 'run:' .. id, 'archive', text(expires))
  return true
end

-- Queues a run that finished before the archive was on, or under an earlier release. Does nothing for other runs.
local function queue_if_missed(id, now)
  local key = TAG .. 'run:' .. id
  local run = redis.pcall('HMGET', key, 'finished_at', 'archive', 'capability', 'version')
  if not run[1] or run[2] then return end
  local ttl = redis.call('PTTL', key)
  if not queue_for_archive(id, run[3], run[4], ttl < 0 and -1 or now + ttl, now) then return end
  for _, kept in ipairs(keys_of_run(id)) do redis.call('PERSIST', kept) end
end

-- Copies an unarchived run whose journal is about to be replaced. `life` distinguishes the copies of one ID, and `head`
-- replaces the run's record. The copy has a journal, but no `run:` key, so no listing shows it. RENAME would be
-- cheaper, but existing ACL rules do not allow it.
local function set_aside_for_archive(id, life, now, head)
  local copy = string.match(id, '^[^:~/]*') .. '~~' .. string.sub(redis.sha1hex(id .. ' ' .. (life or '')), 1, 24)
  if not soft('ZADD', archive_queue(), text(now), 'replaced ' .. copy) then return end
  local large = TAG .. 'large:' .. copy
  head = head or fields(redis.call('HGETALL', TAG .. 'run:' .. id))
  redis.call('HSET', large, 'id', id, 'head', cjson.encode(head))
  for from = 0, (soft('LLEN', TAG .. 'journal:' .. id) or 0) - 1, 500 do
    local records = redis.call('LRANGE', TAG .. 'journal:' .. id, text(from), text(from + 499))
    redis.call('RPUSH', TAG .. 'journal:' .. copy, unpack(records))
    for _, record in ipairs(records) do
      local index = large_of(record)
      local whole = index and soft('HGET', TAG .. 'large:' .. id, index)
      if whole then redis.call('HSET', large, index, whole) end
      hold_value('replaced', copy, whole or record)
    end
  end
end
