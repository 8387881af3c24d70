#!lua
-- Requeues finished tasks under the same ID with a fresh retry budget, and removes their dead letters.
-- Uses task_rerun
-- KEYS 1 prefix of the shard
-- ARGV 1 unique call token, which makes a retry after a lost reply idempotent
--      then three values per task: ID, capability, entry ID of the dead letter ('' to read it from the record)
--      then, optionally, 'unhandled' to retry only dead and expired tasks
-- Returns one status per task: 'ok <id>' | 'open <state>' | 'missing' | 'message' (the dead letter is a message, which
--      cannot be run) | 'unwanted <run> <path>' (nothing changed: the run no longer waits for this step) |
--      'gateway' (nothing changed: the task is a gateway call, whose end is final) | 'unchanged' (with 'unhandled') |
--      'unique <id>' (nothing changed: that task holds the unique key) |
--      'reused' (nothing changed: the ID belongs to another task than the dead letter)
-- Called by tasks.dead_letters.DeadLetters.replay and tasks.queue.Tasks.retry
-- Called by gateway.records.CallRecords.retry_unhandled
local now = clock()
local statuses = {}
local only_unhandled = #ARGV % 3 == 2

local function is_unhandled(id)
  local task = soft('HMGET', TAG .. 'task:' .. id, 'state', 'retried') or {}
  return task[1] == 'dead' or task[1] == 'expired' or task[2] == ARGV[1]
end

for i = 2, #ARGV - 2, 3 do
  local wanted = not only_unhandled or is_unhandled(ARGV[i])
  statuses[#statuses + 1] = wanted and retry_task(ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[1], now) or 'unchanged'
end
return statuses
