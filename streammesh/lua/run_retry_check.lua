#!lua flags=no-writes
-- Returns what run_retry would, for a dry run.
-- Uses retry_check
-- KEYS 1 prefix of the shard
-- ARGV 1 the runs as JSON, as in run_retry
-- Returns the reply of run_retry
-- Called by runs.run_store.Journal.reopen
return retry_problem(cjson.decode(ARGV[1])) or 'ok'
