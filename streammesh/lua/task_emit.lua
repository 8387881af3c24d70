#!lua
-- Appends chunks to the output streams of running tasks, and notifies their readers.
-- Uses chunks, proxy_attempts
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 number of items, then four values per item: ID, attempt, sequence number of the first chunk (from 0
--      in each attempt), the chunks (JSON array)
-- Returns one status per item: 'ok' | 'stale' (another attempt owns the task, or it has ended)
-- A repeated call appends the same sequence numbers again, and readers skip the duplicates.
-- Called by tasks.result_stream.Chunks.add
local statuses, readers = {}, {}
for n = 1, tonumber(ARGV[2]) do
  local i = 3 + (n - 1) * 4
  local id, attempt, first, chunks = ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3]
  local task = redis.pcall('HMGET', TAG .. 'task:' .. id, 'state', 'agent', 'attempt', 'waiters', 'run', 'step',
    'emit_to', 'cancel')
  -- A run that has ended or continued as new gets no more chunks from its abandoned steps.
  local abandoned = task[7] and task[8]
  local is_owner = task[1] == 'running' and task[2] == ARGV[1] and task[3] == attempt
  if abandoned or not (is_owner or is_proxy_attempt(id, ARGV[1], attempt)) then
    statuses[n] = 'stale'
  elseif task[7] and task[5] then
    add_chunks_of_step(task[5], task[6], readers, 'attempt', attempt, 'from', first, 'chunks', chunks)
    statuses[n] = 'ok'
  else
    add_chunks(id, task[4], readers, 'attempt', attempt, 'from', first, 'chunks', chunks)
    statuses[n] = 'ok'
  end
end
tell_readers(readers)
return statuses
