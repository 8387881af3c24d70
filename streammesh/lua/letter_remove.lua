#!lua flags=allow-oom
-- Removes a dead letter, and optionally its task's record.
-- Uses pruning
-- KEYS 1 prefix of the shard
-- ARGV 1 capability  2 entry ID of the dead letter  3 task ID  4 '1' to delete the record too
-- Returns 'ok' | 'ok kept' (other work needs the record) | 'missing'
-- Called by tasks.dead_letters.DeadLetters._remove
return remove_letter(ARGV[1], ARGV[2], ARGV[3], ARGV[4] == '1', clock())
