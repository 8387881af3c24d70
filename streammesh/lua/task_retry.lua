#!lua
-- Runs finished tasks again, under the same id and with a fresh budget; their dead letters are taken away.
-- Uses task_rerun
-- KEYS 1 prefix of the shard
-- ARGV 1 a word of this call's own, so that asking again is no second run
--      then three for each: id, capability, entry id of the dead letter ('' to read it from the record)
-- Returns one line for each: 'ok <id>' | 'open <state>' | 'missing' | 'message' (the letter was one: it cannot be run)
--      | 'unwanted <run> <path>' (it is a step of that run, which has gone on or ended without it; nothing changed)
-- Called by tasks.dead_letters.DeadLetters.replay and tasks.queue.Tasks.retry
local now = clock()
local words = {}
for i = 2, #ARGV, 3 do words[#words + 1] = retry_task(ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[1], now) end
return words
