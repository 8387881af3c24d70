#!lua flags=no-writes
-- Checks steps of a retry, for a dry run or before run_retry defers them.
-- Uses retry_check
-- KEYS 1 prefix of the shard
-- ARGV 1 the steps as JSON, as in run_retry
-- Returns the reply of run_retry
-- Called by runs.run_store.Journal.reopen
return retry_problem(cjson.decode(ARGV[1])) or 'ok'
