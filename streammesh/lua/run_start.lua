#!lua
-- Starts runs: head, first journal record and wake-up of each, all or none.
-- Uses runaway_limits, runs
-- KEYS 1 prefix of the shard
-- ARGV 1 number of items, then for each: id, workflow, version, input (JSON), what to do with a known id
--        (attach | fail | replace | again), number of journal records to begin with after the first (signals), the
--        records (JSON), number of pairs, then pairs for the head (waiters, parent, path, close, a mark 'signal <word>'
--        of the start that brings signals, a digest of the input where somebody chose the id, and the flow that it
--        belongs to: correlation causation hops via traceparent by bounds)
-- Returns one line for each: 'ok' | 'attached <state>' | 'late <state>' (it has ended, and the signals reach nobody) |
--      'conflict <state>' | 'other workflow <name>', 'other version <number>' and 'other input <state>' (the id is
--      known as that) | 'refused <guard> <limit>' | 'refused due <ms>' (it would begin so long after its deadline) |
--      'unusable <key>' (that holds another type; nothing changed)
-- Called by runs.run_store.Journal.start
local now = clock()
local verdicts = {}
local i = 2
for n = 1, tonumber(ARGV[1]) do
  local records = tonumber(ARGV[i + 5])
  local extra = i + 6 + records
  local head = {}
  for j = extra + 1, extra + 2 * tonumber(ARGV[extra]), 2 do head[ARGV[j]] = ARGV[j + 1] end
  local known = head.bounds and redis.call('EXISTS', TAG .. 'run:' .. ARGV[i]) == 1
  local refused = not known and bounded(head, 'task ' .. ARGV[i + 1], now)
  if head.begins and head.deadline and not refused and redis.call('EXISTS', TAG .. 'run:' .. ARGV[i]) == 0 then
    local late = tonumber(earliest(head.begins, now)) - tonumber(earliest(head.deadline, now))
    refused = late > 0 and 'refused due ' .. text(late)
  end
  verdicts[n] = refused or start_run(ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], i + 6, records, extra,
    now, head.input)
  if head.bounds and verdicts[n] == 'ok' then
    record_in_flow(head.correlation, {run = ARGV[i + 1], id = ARGV[i], causation = head.causation, hops = head.hops,
      by = head.by,
      at = iso(now)})
  end
  i = extra + 1 + 2 * tonumber(ARGV[extra])
end
return verdicts
