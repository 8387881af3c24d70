#!lua flags=allow-oom
-- Leases runs that wait for the archive. A run is offered again when its lease ends.
-- Uses archive_queue, archive_attempts
-- KEYS 1 prefix of the shard
-- ARGV 1 location of the external storage, without secrets  2 maximum number of runs  3 lease ms
--      4 '1' to lease one suspect, which the agent archives alone, or '' to lease only other runs
-- Returns {the leased queue members, 1 if a suspect waits or else 0, the members that were just set aside, due
--      cleanups}. A member is a run ID, or 'replaced <ID of the copy>'.
-- Called by runs.archive.archiver.Archiver._take
local now = clock()
local state, queue, alone = archive_state(), archive_queue(), ARGV[4] == '1'
local DAY_MS = 86400000
note_archive_pass(ARGV[1], now)

-- Removes what is known about runs that an erase or an agent of an earlier release has taken out of the queue.
local function prune()
  for _, member in ipairs(redis.call('ZRANGE', archive_taken(), 0, 15)) do
    if not redis.call('ZSCORE', queue, member) then forget_attempts(member) end
  end
  if not take_turn('pruned', 60000, now) then return end
  for name, value in pairs(fields(redis.call('HGETALL', state))) do
    local kind, member = string.match(name, '^(%a+) (.+)$')
    if kind == 'erased' then
      if (finite(value) or 0) < now - DAY_MS then redis.call('HDEL', state, name) end
    elseif (kind == 'attempts' or kind == 'why') and not redis.call('ZSCORE', queue, member) then
      forget_attempts(member)
    end
  end
end

prune()
if not redis.call('ZRANGE', queue, '0', '+inf', 'BYSCORE', 'LIMIT', 0, 1)[1] then redis.call('HDEL', state, 'error') end
local rested = redis.call('ZRANGE', queue, text(DAY_MS - now), '(0', 'BYSCORE', 'LIMIT', 0, 1)[1]
if rested then try_again(rested, now) end
local members, suspects, aside = {}, 0, {}
for _, member in ipairs(redis.call('ZRANGE', queue, '0', text(now), 'BYSCORE', 'LIMIT', 0, ARGV[2])) do
  local attempts = finite(redis.call('HGET', state, 'attempts ' .. member)) or 0
  if attempts >= MAX_ARCHIVE_ATTEMPTS then
    set_run_aside(member, now)
    aside[#aside + 1] = member
  elseif alone and attempts > 0 and not members[1] or not alone and attempts == 0 then
    redis.call('ZADD', archive_taken(), 'NX', redis.call('ZSCORE', queue, member), member)
    redis.call('ZADD', queue, text(now + tonumber(ARGV[3])), member)
    redis.call('HINCRBY', state, 'attempts ' .. member, 1)
    members[#members + 1] = member
  elseif attempts > 0 then
    suspects = 1
  end
end
local cleanups = alone and {} or redis.call('ZRANGE', archive_cleanups(), '-inf', text(now), 'BYSCORE', 'LIMIT', 0, 4)
for _, cleanup in ipairs(cleanups) do redis.call('ZADD', archive_cleanups(), text(now + CLEANUP_RETRY_MS), cleanup) end
return {members, suspects, aside, cleanups}
