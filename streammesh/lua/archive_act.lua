#!lua flags=allow-oom
-- Performs the small updates of the archive's state. Only `on` and `exclude` act while the archive is off.
-- Uses archive_queue, archive_attempts, archive_search
-- KEYS 1 prefix of the shard
-- ARGV 1 action, then its arguments:
--        on       location of the storage. Turns the archive on, unless it is on.
--        renew    lease ms, queue members. Returns the members that have left the queue.
--        excuse   queue members, whose last attempt does not count
--        blame    queue member, the error of its last attempt
--        error    location of the storage, its error, ms after which the archive counts as unattended
--        clean_up a cleanup that has failed (see runs/archive/cleanup.py), its error
--        retry    no arguments. Returns the members that were set aside and get another attempt.
--        exclude  grace ms, then pairs of a workflow and '1' if it opts out or else ''. Returns the workflows that are
--          excluded.
--        watch, search, archived, searched: see lib/archive_search.lua
-- Returns a list, which is empty unless the action says otherwise
-- Called by runs.archive.queue.ArchiveQueue.act
local now = clock()
local action, state, queue, reply = ARGV[1], archive_state(), archive_queue(), {}
local MAX_CLEANUPS = 1000
local on = redis.call('HMGET', state, 'where', 'seen')

if SEARCH_ACTIONS[action] then
  reply = SEARCH_ACTIONS[action](now, unpack(ARGV, 2))
elseif action == 'on' then
  if not on[1] then
    note_archive_pass(ARGV[2], now)
    -- Tells this archive from one that release 0.3 has written to. See store/storage/inventory.py.
    redis.call('HSET', state, 'needs_marker', '1')
  end
elseif action == 'exclude' then
  for j = 3, #ARGV, 2 do
    local workflow = ARGV[j]
    if ARGV[j + 1] == '1' then soft('HSET', archive_excluded(), workflow, text(now)) end
    local declared = finite(soft('HGET', archive_excluded(), workflow))
    if declared and now - declared > tonumber(ARGV[2]) then
      redis.call('HDEL', archive_excluded(), workflow)
      -- The runs that have ended so far must not count as lost.
      if on[1] then redis.call('HSET', state, 'included ' .. workflow, iso(now)) end
    elseif declared then
      reply[#reply + 1] = workflow
    end
  end
elseif action == 'renew' then
  for j = 3, #ARGV do
    if redis.call('ZSCORE', queue, ARGV[j]) then
      redis.call('ZADD', queue, text(now + tonumber(ARGV[2])), ARGV[j])
    else
      reply[#reply + 1] = ARGV[j]
    end
  end
elseif not on[1] then
  return reply
elseif action == 'excuse' then
  for j = 2, #ARGV do
    local field = 'attempts ' .. ARGV[j]
    if not redis.call('ZSCORE', queue, ARGV[j]) then
      forget_attempts(ARGV[j])
    elseif redis.call('HINCRBY', state, field, -1) <= 0 then
      redis.call('HDEL', state, field)
    end
  end
elseif action == 'blame' then
  redis.call('HSET', state, 'why ' .. ARGV[2], ARGV[3])
elseif action == 'error' then
  -- An agent with another storage says nothing about the archive, as long as other agents attend to it.
  if on[1] == ARGV[2] or now - (finite(on[2]) or 0) > tonumber(ARGV[4]) then
    redis.call('HSET', state, 'error', ARGV[3])
  end
elseif action == 'clean_up' then
  redis.call('HSET', state, 'cleanup_error', ARGV[3])
  if redis.call('ZCARD', archive_cleanups()) < MAX_CLEANUPS or string.sub(ARGV[2], 1, 7) == 'erased ' then
    redis.call('ZADD', archive_cleanups(), text(now + CLEANUP_RETRY_MS), ARGV[2])
  end
elseif action == 'retry' then
  reply = redis.call('ZRANGE', queue, '-inf', '(0', 'BYSCORE')
  for _, member in ipairs(reply) do try_again(member, now) end
end
return reply
