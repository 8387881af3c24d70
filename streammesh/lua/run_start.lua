#!lua
-- Starts runs. Atomically creates each run's head, first journal record and wake-up.
-- Uses runaway_limits, runs, outbox_links, inheritance
-- KEYS 1 prefix of the shard
-- ARGV 1 number of items, then for each item: run ID, workflow, version, input (JSON), policy for an existing ID
--      (attach | fail | replace | again), number of initial signal records, those records (JSON), number of pairs, then
--      field/value pairs for the head: waiters, parent, path, close, 'signal <token>' (marks a start with signals),
--      the input digest (if the caller chose the ID), key, and the flow fields correlation, causation, hops, via,
--      traceparent, by and bounds. The pairs `cause` and `call_ids` (see `start_run`) and `link` (see `follow_link`)
--      are not stored, nor are final pairs `~header.<name>`, which are the caller's headers for `note_join`. The pairs
--      `~keywords` and `~unset` go into the start record.
-- Returns one status per item: 'ok' | 'attached <state>' | 'late <state>' (the run has ended, so the signals were not
--      delivered) | 'conflict <state>' | 'other workflow <name>', 'other version <number>' or 'other input <state>'
--      (the existing run differs) | 'refused <guard> <limit>' | 'refused due <ms>' (the run would start that long after
--      its deadline) | 'unusable <key>' (nothing changed: the key has the wrong type) | 'unlinked' (the link does
--      not follow the outbox's position)
-- Called by runs.run_store.Journal.start
local now = clock()
local replies = {}
local i = 2
for n = 1, tonumber(ARGV[1]) do
  local records = tonumber(ARGV[i + 5])
  local pairs_at = i + 6 + records
  local head, last = {}, pairs_at + 2 * tonumber(ARGV[pairs_at])
  for j = pairs_at + 1, last, 2 do
    if string.sub(ARGV[j], 1, 8) == '~header.' then
      local name = string.sub(ARGV[j], 2)
      head[name], ARGV[pairs_at] = head[name] or ARGV[j + 1], text(ARGV[pairs_at] - 1)
    else
      head[ARGV[j]] = ARGV[j + 1]
    end
  end
  local exists = head.bounds and redis.call('EXISTS', TAG .. 'run:' .. ARGV[i]) == 1
  local refused = head.link and not follow_link(head.link) and 'unlinked' or
    not exists and check_flow(head, 'task ' .. ARGV[i + 1], now)
  if head.begins and head.deadline and not refused and redis.call('EXISTS', TAG .. 'run:' .. ARGV[i]) == 0 then
    local late = tonumber(earliest(head.begins, now)) - tonumber(earliest(head.deadline, now))
    refused = late > 0 and 'refused due ' .. text(late)
  end
  replies[n] = refused or
    start_run(ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], i + 6, records, pairs_at, now, head.input)
  if string.find(replies[n], '^attached') then note_join(TAG .. 'run:' .. ARGV[i], head) end
  if head.bounds and replies[n] == 'ok' then
    record_in_flow(head.correlation, {run = ARGV[i + 1], id = ARGV[i], causation = head.causation, hops = head.hops,
      by = head.by,
      at = iso(now)})
  end
  i = last + 1
end
return replies
