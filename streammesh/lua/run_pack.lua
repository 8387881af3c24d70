#!lua flags=allow-oom
-- Replaces the journal of a succeeded run with its packed form. See runs/packing/stored_form.py.
-- Uses record_index, packing
-- KEYS 1 prefix of the shard
-- ARGV 1 action, then its arguments:
--        offer    run IDs. Returns those that are due, and makes index_sweep offer the others in time.
--        replace  run ID, its `finished_at`, its number of records, the new items. Returns the ID if the journal has
--          changed. Nothing changes if packing was turned off, or the run is gone, replaced or waits for the archive.
--        done     run IDs, which index_sweep then leaves alone until they expire
-- Returns a list of run IDs
-- Called by runs.packing.packer.Packer._act
local now, action, reply = clock(), ARGV[1], {}
if action ~= 'replace' then
  for j = 2, #ARGV do
    local id, ttl = ARGV[j], redis.call('PTTL', TAG .. 'run:' .. ARGV[j])
    local wait = until_packing(id, ttl, now)
    if wait and action == 'offer' then
      if offer_for_packing(id, ttl, now) then reply[#reply + 1] = id end
    elseif wait and wait <= 0 then
      redis.call('ZADD', index_key('run', 'expiry'), text(now + ttl + 1), id)
    end
  end
  return reply
end

local id = ARGV[2]
local key, journal, large = TAG .. 'run:' .. id, TAG .. 'journal:' .. id, TAG .. 'large:' .. id
local ttl = redis.call('PTTL', key)
if (until_packing(id, ttl, now) or 1) > 0 or redis.call('HGET', key, 'finished_at') ~= ARGV[3]
  or redis.call('HEXISTS', TAG .. 'tally:~index', 'no_packing') == 1 then
  return reply
end
local first, length = redis.call('LINDEX', journal, '0') or '', redis.call('LLEN', journal)
local packed = string.match(first, '^{"what":"start","life":"%w+","$packed')
if packed and length <= #ARGV - 4 or not packed and length ~= tonumber(ARGV[4]) then return reply end
redis.call('DEL', journal)
redis.call('RPUSH', journal, unpack(ARGV, 5))
redis.call('PEXPIRE', journal, text(ttl))
if redis.call('EXISTS', large) == 1 then
  for index = 0, length - 1 do redis.call('HDEL', large, text(index)) end
end
return {id}
