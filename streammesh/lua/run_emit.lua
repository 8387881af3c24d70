#!lua
-- Appends the chunks of local steps to the output streams of their runs, and notifies their readers.
-- Uses chunks
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 number of items, then six values per item: run ID, attempt of the run, sequence number of the first
--      chunk (from 0 each time the step starts), the chunks (JSON array, may be empty), the step's path, and when the
--      run issued the step (epoch ms)
-- Returns one status per item: 'ok' | 'stale' (another attempt owns the run, or it has ended)
-- Sequence number 0 first adds a restart mark if the step has earlier chunks. Readers skip other repeated chunks.
-- Called by tasks.result_stream.Chunks.add

-- Agents estimate the time of a step's outcome, so the search for earlier chunks starts this much sooner.
local CLOCK_SLACK_MS = 2000

-- Returns whether the step's latest entry holds chunks. No entry of the step is older than `issued_at`.
local function has_chunks(id, step, issued_at)
  -- Entry IDs follow the real clock, even if a test has moved the mesh's clock.
  local since = tonumber(redis.call('TIME')[1]) * 1000 - (clock() - issued_at) - CLOCK_SLACK_MS
  local before = '+'
  while true do
    local page = soft('XREVRANGE', TAG .. 'chunks:run ' .. id, before, text(math.max(0, since)), 'COUNT', 100) or {}
    for _, entry in ipairs(page) do
      local values = fields(entry[2])
      if values.step == step or values.mark == 'anew' then return not values.mark end
      before = '(' .. entry[1]
    end
    if #page < 100 then return false end
  end
end

local statuses, readers = {}, {}
for n = 1, tonumber(ARGV[2]) do
  local i = 3 + (n - 1) * 6
  local id, attempt, first, chunks, step = ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4]
  local run = soft('HMGET', TAG .. 'run:' .. id, 'state', 'agent', 'attempt') or {}
  if run[1] ~= 'running' or run[2] ~= ARGV[1] or run[3] ~= attempt then
    statuses[n] = 'stale'
  else
    if first == '0' and has_chunks(id, step, tonumber(ARGV[i + 5])) then
      add_chunks_of_step(id, step, readers, 'attempt', attempt, 'mark', 'restart')
    end
    if first ~= '0' or chunks ~= '[]' then
      add_chunks_of_step(id, step, readers, 'attempt', attempt, 'from', first, 'chunks', chunks)
    end
    statuses[n] = 'ok'
  end
end
tell_readers(readers)
return statuses
