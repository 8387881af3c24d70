#!lua
-- Adds chunks to what running tasks give out, and tells those who wait for them that there are some.
-- Uses chunks
-- KEYS 1 prefix of the shard
-- ARGV 1 agent  2 number of items, then four for each: id, attempt, number of the first chunk (from 0 in each attempt),
--      the chunks (JSON array)
-- Returns one word for each: 'ok' | 'stale' (another attempt owns the task, or it has ended)
-- A repeated call adds the same numbers again, which readers leave out.
-- Called by tasks.result_stream.Chunks.add
local words, told = {}, {}
for n = 1, tonumber(ARGV[2]) do
  local i = 3 + (n - 1) * 4
  local id, attempt, first, chunks = ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3]
  local r = redis.pcall('HMGET', TAG .. 'task:' .. id, 'state', 'agent', 'attempt', 'waiters', 'run', 'step', 'emit_to',
    'started_at', 'cancel')
  -- A run that has gone on as new, or ended, gets no more of the steps that it has left behind.
  local left = r[7] and r[9]
  if r.err or r[1] ~= 'running' or r[2] ~= ARGV[1] or r[3] ~= attempt or left then
    words[n] = 'stale'
  elseif r[7] and r[5] then
    add_chunks_of_step(r[5], r[6], told, 'attempt', attempt, 'from', first, 'chunks', chunks)
    words[n] = 'ok'
  else
    if attempt == '1' and first == '0' then
      -- Chunks of an earlier task with this id, whose record was kept for a shorter time.
      local last = redis.pcall('XREVRANGE', TAG .. 'chunks:' .. id, '+', '-', 'COUNT', 1)
      local since = not last.err and last[1] and tonumber(string.match(last[1][1], '^%d+'))
      if since and iso(since) < (r[8] or '') then redis.call('DEL', TAG .. 'chunks:' .. id) end
    end
    add_chunks(id, r[4], told, 'attempt', attempt, 'from', first, 'chunks', chunks)
    words[n] = 'ok'
  end
end
tell_readers(told)
return words
