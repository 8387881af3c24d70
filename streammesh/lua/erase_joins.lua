#!lua flags=no-writes
-- Reads which values of an erasure's headers have labelled work that other customers joined. See `note_join`.
-- Uses record_index
-- KEYS 1 prefix of the shard
-- ARGV pairs of a record field and its value
-- Returns 0 if none has, 2 if such work was a client's task, and otherwise 1
-- Called by erasure.shared_work.SharedWork.read_joins
local found = 0
for j = 1, #ARGV, 2 do
  local digest, joins = header_digest(ARGV[j], ARGV[j + 1]), index_key('joined', 'headers')
  if redis.call('ZSCORE', joins, digest .. ' root') then return 2 end
  if redis.call('ZSCORE', joins, digest) then found = 1 end
end
return found
