#!lua
-- Atomically enqueues a batch of tasks that share their stream and options. Otherwise the same as task_enqueue.
-- Uses streams, enqueue
-- KEYS 1 prefix of the shard  2 the stream
-- ARGV 1 capability  2 when  3 number of pairs, then the field/value pairs for every record, then for each task: ID,
--      payload (JSON)
-- Returns one status per task, as task_enqueue does
-- Called by tasks.queue.Tasks.enqueue_many, tasks.queue.Tasks.enqueue_blocking
local now = clock()
local at = iso(now)
local stream, capability, when, last = KEYS[2], ARGV[1], ARGV[2], 3 + 2 * tonumber(ARGV[3])
local kind, extra, verdicts = stream_kind(stream), {unpack(ARGV, 4, last)}, {}
for n = 1, (#ARGV - last) / 2 do
  local i = last + 2 * n
  verdicts[n], kind = enqueue(stream, kind, capability, ARGV[i - 1], ARGV[i], when, extra, now, at)
end
return verdicts
