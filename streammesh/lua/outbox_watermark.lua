#!lua flags=allow-oom
-- Stores the time before which this shard has every signal of an SQL outbox. See lib/outbox_watermarks.lua.
-- KEYS 1 prefix of the shard
-- ARGV 1 the outbox's name  2 the time in epoch ms  3 the age in ms at which it is stale  4 how many ms timers may
--      wait for the next progress  5 the number of the oldest waiting row, or 0  6, 7 optional: the key of the outbox's
--      position, and the value that the relay has checked
-- Returns 'ok' | 'unlinked' (the shard may have lost rows) | 'stalled' (the same row still waits)
-- Called by sql.watermark.Watermark.publish
if ARGV[6] and (redis.call('GET', ARGV[6]) or '0') ~= ARGV[7] then return 'unlinked' end
local key, now = TAG .. 'outbox:watermarks', clock()
if ARGV[5] ~= '0' and split_words(redis.call('HGET', key, ARGV[1]) or '')[5] == ARGV[5] then return 'stalled' end
local time = text(math.min(tonumber(ARGV[2]), now))
redis.call('HSET', key, ARGV[1], table.concat({time, ARGV[3], ARGV[4], text(now), ARGV[5]}, ' '))
return 'ok'
