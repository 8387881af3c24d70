#!lua flags=no-writes
-- Reads a schedule and the current time.
-- KEYS 1 prefix of the shard
-- ARGV 1 name
-- Returns {now in ms, the schedule's fields and values as a flat list, which is empty if it does not exist}
-- Called by scheduling.schedules.Schedules.read
return {text(clock()), redis.call('HGETALL', TAG .. 'schedule:' .. ARGV[1])}
