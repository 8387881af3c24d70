#!lua flags=allow-oom
-- Cancels tasks. Queued and delayed tasks end immediately. Running tasks get a flag that their agent acts on.
-- Uses tasks
-- KEYS 1 prefix of the shard
-- ARGV 1 retention ms, or '' for that of each task's capability  2 who cancels  3.. task IDs
-- Returns one status per task: 'ok' | 'running <agent>' | 'closed <state>' | 'missing'
-- Called by tasks.queue.Tasks.cancel
local now = clock()
local statuses = {}
for n = 3, #ARGV do statuses[n - 2] = cancel_task(ARGV[n], ARGV[2], now, ARGV[1] ~= '' and ARGV[1]) end
return statuses
