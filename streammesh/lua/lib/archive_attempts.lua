-- Counts the attempts to archive a run, so that a run that crashes agents is set aside. See runs/archive/archiver.py.
-- Uses archive_queue
--
-- A lease adds 1 to the state's field `attempts <member>`. An agent that is interrupted by an outage or a drain takes
-- that back, so only crashes and errors remain. A run with such an attempt is a suspect, and is archived alone.
--
-- A run that is set aside stays in the queue. Its score is the negated time at which that happened, so it has no lease.

-- The first failed attempt may be the fault of another run of the batch. The others were made alone.
local MAX_ARCHIVE_ATTEMPTS = 4
local CLEANUP_RETRY_MS = 600000

-- Leases overwrite the scores of the queue. This set keeps the time at which each leased run was queued.
local function archive_taken() return TAG .. 'started:~archive:taken' end

local function archive_cleanups() return TAG .. 'started:~archive:cleanups' end

-- Turns the archive on, and records that an agent with the storage at `where` attends to it.
local function note_archive_pass(where, now)
  if redis.call('HSET', archive_state(), 'where', where, 'seen', text(now)) == 2 then
    -- A full scan by index_sweep queues the runs that have already finished.
    soft('HSET', TAG .. 'tally:~index', 'cursor', '0', 'rescan', '1')
  end
end

-- Returns true at most once in `interval` ms. The state's `field` has the time.
local function take_turn(field, interval, now)
  if math.abs(now - (finite(redis.call('HGET', archive_state(), field)) or 0)) < interval then return false end
  redis.call('HSET', archive_state(), field, text(now))
  return true
end

-- Starts the search for runs that the storage has lost, and forgets the object `missing`. See archive_search.lua.
local function start_search(missing)
  if redis.call('EXISTS', archive_state()) == 1 then redis.call('HSET', archive_state(), 'search', '-') end
  redis.call('HDEL', archive_state(), 'searching')
  if redis.call('HGET', archive_state(), 'last') == missing then redis.call('HDEL', archive_state(), 'last') end
end

local function forget_attempts(member)
  redis.call('HDEL', archive_state(), 'attempts ' .. member, 'why ' .. member)
  redis.call('ZREM', archive_taken(), member)
end

local function set_run_aside(member, now)
  redis.call('ZADD', archive_queue(), text(-now), member)
  redis.call('HDEL', archive_state(), 'attempts ' .. member)
  redis.call('ZREM', archive_taken(), member)
end

-- Gives a run that was set aside one more attempt.
local function try_again(member, now)
  redis.call('ZADD', archive_queue(), text(now), member)
  redis.call('HSET', archive_state(), 'attempts ' .. member, text(MAX_ARCHIVE_ATTEMPTS - 1))
  redis.call('HDEL', archive_state(), 'why ' .. member)
end
