#!lua
-- Replaces a packed journal with its records, in the form that every release reads.
-- Uses journal
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 the stub from which the records were read  3.. the records
-- Returns 1, or 0 if the journal no longer has that stub
-- Called by runs.packing.switch._unpack
local id = ARGV[1]
local journal = TAG .. 'journal:' .. id
if redis.call('LINDEX', journal, '0') ~= ARGV[2] then return 0 end
local ttl = redis.call('PTTL', journal)
redis.call('DEL', journal)
for j = 3, #ARGV do append_journal(id, ARGV[j]) end
if ttl >= 0 then
  for _, key in ipairs({journal, TAG .. 'large:' .. id}) do redis.call('PEXPIRE', key, text(ttl)) end
end
return 1
