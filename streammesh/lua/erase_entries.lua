#!lua flags=no-writes
-- Reads stream entries for an erasure, without their payloads. A key of another type counts as empty.
-- KEYS 1 prefix of the shard
-- ARGV 1 XRANGE | XREVRANGE  2 from  3 to  4 count  5 the fields to return, as a JSON list  6.. the names of streams
-- Returns the entries of each stream
-- Called by erasure.shard_reads.ShardReads.newest and erasure.shard_reads.ShardReads.entries
local wanted, reply = cjson.decode(ARGV[5]), {}
for n, name in ipairs({unpack(ARGV, 6)}) do
  reply[n] = {}
  local range = {TAG .. name, ARGV[2], ARGV[3], 'COUNT', ARGV[4]}
  local page = ARGV[1] == 'XRANGE' and redis.pcall('XRANGE', unpack(range)) or redis.pcall('XREVRANGE', unpack(range))
  for at, entry in ipairs(page) do
    local all, kept = fields(entry[2]), {}
    -- The value of a reply is a result, unless it names chunk streams.
    if string.find(name, '^replies:') and all.value and all.state ~= 'nudge chunks' then all.value = '' end
    for _, field in ipairs(wanted) do
      if all[field] then kept[#kept + 1], kept[#kept + 2] = field, all[field] end
    end
    reply[n][at] = {entry[1], kept}
  end
end
return reply
