#!lua flags=allow-oom
-- Stops counting a run toward its caller's quota of open gateway calls. The run itself continues.
-- Uses gateway_calls
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID
-- Returns 'ok'
-- Called by gateway.records.CallRecords.uncount_abandoned
uncount_run(ARGV[1], clock())
return 'ok'
