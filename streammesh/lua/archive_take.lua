#!lua flags=allow-oom
-- Turns the archive on, and leases runs that wait for it. A run is offered again when its lease ends.
-- Uses archive_queue
-- KEYS 1 prefix of the shard
-- ARGV 1 location of the external storage, without secrets  2 maximum number of runs  3 lease ms
-- Returns the queue members: a run ID, or 'replaced <ID of the copy>'
-- Called by runs.archiver.Archiver._take
local now = clock()
if redis.call('HSET', archive_state(), 'where', ARGV[1], 'seen', text(now)) == 2 then
  -- A full scan by index_sweep queues the runs that have already finished.
  soft('HSET', TAG .. 'tally:~index', 'cursor', '0', 'rescan', '1')
end
local members = redis.call('ZRANGE', archive_queue(), '-inf', text(now), 'BYSCORE', 'LIMIT', 0, ARGV[2])
for _, member in ipairs(members) do redis.call('ZADD', archive_queue(), text(now + tonumber(ARGV[3])), member) end
return members
