#!lua flags=allow-oom
-- Cancels tasks. Queued and delayed tasks end immediately. Running tasks get a flag that their agent acts on.
-- Uses tasks
-- KEYS 1 prefix of the shard
-- ARGV 1 retention ms, or '' for that of each task's capability  2 who cancels  3.. task IDs
-- Returns one status per task: 'ok' | 'running <agent>' | 'closed <state>' | 'missing'
-- Called by tasks.queue.Tasks.cancel
local now = clock()
local statuses = {}
local exact = ARGV[1] ~= ''
for n = 3, #ARGV do statuses[n - 2] = cancel_task(ARGV[n], ARGV[2], exact and ARGV[1] or '3600000', now, exact) end
return statuses
