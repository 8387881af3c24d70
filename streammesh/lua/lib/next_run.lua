-- Starts the next run with the signals that came with on_conflict="again", but too late for a run that had gone idle.
-- Uses streams, journal, large_values, runs, unread_signals

-- Returns the unread records that pass to the next run, newest first, and subtracts them from the `counts` by name.
-- `idle` has the names whose last wait got no signal.
local function signals_to_pass_on(id, counts, idle)
  local wanted, left, found = {}, 0, {}
  for _, name in ipairs(idle) do wanted[name], left = counts[name], left + (counts[name] or 0) end
  -- The unread signals of a name are its newest.
  for index = redis.call('LLEN', TAG .. 'journal:' .. id) - 1, 1, -1 do
    if left == 0 then break end
    local record = read_journal(id, index, index)[1]
    local name = signal_name(record)
    if (wanted[name or ''] or 0) > 0 then
      wanted[name], left = wanted[name] - 1, left - 1
      local at, _, token = string.find(record, ',"again":"([^"]+)","at":"[^"]+"}$', -200)
      if at then
        found[#found + 1] = {record = string.sub(record, 1, at - 1) .. '}', token = token}
        counts[name] = counts[name] > 1 and counts[name] - 1 or nil
      end
    end
  end
  return found
end

-- Returns what `start_next_run` needs, or nil if no signal passes on. Call it before the run succeeds.
local function plan_next_run(id, counts, idle)
  local stored = soft('HMGET', TAG .. 'large:' .. id, 'again', 'again input') or {}
  local start = stored[1] and stored[2] and cjson.decode(stored[1])
  if not (start and stream_kind(runs_of(start.workflow, start.version))) then return nil end
  start.input, start.signals = stored[2], signals_to_pass_on(id, counts, idle)
  -- If Redis loses this commit, the next run gets the same idempotency keys again.
  start.cause = 'after ' .. (current_life(id) or '')
  return start.signals[1] and start
end

-- Repeats the last sender's start, as if it had come just after the run's end. `result` is that of the ended run.
local function start_next_run(id, start, result, now)
  -- `start_run` reads its records and pairs from ARGV.
  local records_at, count = #ARGV + 1, #start.signals
  for j = count, 1, -1 do ARGV[#ARGV + 1] = start.signals[j].record end
  for _, value in ipairs(start.options) do ARGV[#ARGV + 1] = value end
  start_run(id, start.workflow, start.version, start.input, 'replace', records_at, count, records_at + count, now, nil,
    {cause = start.cause, keeps_chunks = true})
  -- The readers have yet to fetch the last chunks. They stop at this mark, and the next run's readers begin after it.
  local mark = soft('XADD', TAG .. 'chunks:run ' .. id, 'NOMKSTREAM', '*', 'attempt', '0', 'mark', 'anew', 'last', '1')
  if mark then redis.call('HSET', TAG .. 'run:' .. id, 'chunks_after', mark) end
  -- A sender whose reply was lost repeats its call.
  for _, signal in ipairs(start.signals) do redis.call('HSET', TAG .. 'run:' .. id, 'signal ' .. signal.token, '1') end
  -- The waiters have yet to fetch a large result.
  hold_for_run(id, result)
end
