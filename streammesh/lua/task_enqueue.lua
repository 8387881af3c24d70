#!lua
-- Atomically enqueues a batch of tasks. Each task gets a record, plus a stream entry or a due time.
-- Uses streams, enqueue, outbox_links
-- KEYS 1 prefix of the shard  2.. streams that the items name
-- ARGV 1 number of items, then for each item: index into KEYS of its stream, capability, ID, payload (JSON), when (''
--      for now | '+ms' from now | epoch ms), number of pairs, then field/value pairs for the record (see `enqueue` in
--      lib/enqueue.lua). The pair `bounds` ('hops count fan_out') gives the limits of the task's flow. A first
--      pair `link` comes from an SQL outbox relay (see lib/outbox_links.lua).
--      then, optionally, a client. The position of its reply stream then follows the statuses.
-- Returns one status per item. Only 'ok' means that the task was enqueued. The others are 'duplicate <state>' |
--      'conflict <state>' (the ID exists with another payload) | 'conflict unusable' (the record key has the wrong
--      type) | 'conflict other <capability>' | 'refused due <ms>' (due that long after its deadline) | 'refused <guard>
--      <limit>' (the flow exceeded its hops, deadline or tasks limit) | 'unusable <key>' (the key cannot be written) |
--      'unlinked' (the link does not follow the outbox's position)
-- Called by tasks.queue.Tasks.enqueue, tasks.queue.Tasks.enqueue_blocking
local now = clock()
local at = iso(now)
local kinds = {}
for s = 2, #KEYS do
  kinds[KEYS[s]] = stream_kind(KEYS[s])
end
local verdicts, none = {}, {}
local i = 2
for n = 1, tonumber(ARGV[1]) do
  local stream = KEYS[tonumber(ARGV[i])]
  local count = 2 * tonumber(ARGV[i + 5])
  local extra = none
  if count > 0 then
    local skip = ARGV[i + 6] == 'link' and 2 or 0
    extra = (skip == 0 or follow_link(ARGV[i + 7])) and {}
    for j = 1, extra and count - skip or 0 do extra[j] = ARGV[i + 5 + skip + j] end
  end
  if extra then
    verdicts[n], kinds[stream] = enqueue(stream, kinds[stream], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4],
      extra, now, at)
  else
    verdicts[n] = 'unlinked'
  end
  i = i + 6 + count
end
if ARGV[i] then verdicts[#verdicts + 1] = reply_position(TAG .. 'replies:' .. ARGV[#ARGV]) end
return verdicts
