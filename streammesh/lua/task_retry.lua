#!lua
-- Requeues finished tasks under the same ID with a fresh retry budget, and removes their dead letters.
-- Uses task_rerun
-- KEYS 1 prefix of the shard
-- ARGV 1 unique call token, which makes a retry after a lost reply idempotent
--      then three values per task: ID, capability, entry ID of the dead letter ('' to read it from the record)
-- Returns one status per task: 'ok <id>' | 'open <state>' | 'missing' | 'message' (the dead letter is a message, which
--      cannot be run) | 'unwanted <run> <path>' (nothing changed: the run no longer waits for this step) |
--      'gateway' (nothing changed: the task is a gateway call, whose end is final)
-- Called by tasks.dead_letters.DeadLetters.replay and tasks.queue.Tasks.retry
local now = clock()
local statuses = {}
for i = 2, #ARGV, 3 do statuses[#statuses + 1] = retry_task(ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[1], now) end
return statuses
