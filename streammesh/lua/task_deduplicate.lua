#!lua
-- Atomically enqueues a batch of unique or debounced tasks.
-- Uses streams, deduplication
-- KEYS 1 prefix of the shard  2.. streams that the items name
-- ARGV as in task_enqueue. The first pair of each item is one of:
--        unique    '<finished | started | forwarded> <ms from now for which a successful task keeps the key>
--          <keep | replace | alias | realias> <key>'. `forwarded` is `started` for tasks that a proxy runs (see
--          tasks/proxies.py). `alias` is `keep` for an explicit ID, and `realias` forgets what that ID has joined.
--        debounce  '<wait ms> <maximum wait ms since the first call, or 0> <1 to join lists, else 0> <key>'
-- Returns one status per item: those of task_enqueue | 'unique <id>' (joined the task that holds the key) |
--      'alias <id>' (nothing changed: an earlier call with this ID has joined that task) |
--      'debounced <id>' (merged into that waiting task) | 'replaced <id> <agent>' (enqueued; that agent must stop the
--      previous task)
-- Called by tasks.queue.Tasks.enqueue
local now = clock()
local at = iso(now)
local verdicts = {}
local i = 2
for n = 1, tonumber(ARGV[1]) do
  local stream, count, extra = KEYS[tonumber(ARGV[i])], 2 * tonumber(ARGV[i + 5]), {}
  for j = 1, count do extra[j] = ARGV[i + 5 + j] end
  verdicts[n] = deduplicate(stream, stream_kind(stream), ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], extra, now,
    at)
  i = i + 6 + count
end
if ARGV[i] then verdicts[#verdicts + 1] = reply_position(TAG .. 'replies:' .. ARGV[#ARGV]) end
return verdicts
