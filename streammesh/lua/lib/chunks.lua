-- Chunks, which tasks and runs give out while they are at work, and their readers. A run goes by 'run <id>' here.

-- How long, in ms, chunks are kept after the last one: of a task, of a run.
local CHUNKS_OF_TASK, CHUNKS_OF_RUN = 3600000, 86400000

-- Adds an entry with the fields `...` to the stream of `id`, and notes in `told` (client -> ids) who reads it.
local function add_chunks(id, waiters, told, ...)
  local stream = TAG .. 'chunks:' .. id
  if not soft('XADD', stream, 'MAXLEN', '~', 10000, '*', ...) then return end
  redis.call('PEXPIRE', stream, string.sub(id, 1, 4) == 'run ' and CHUNKS_OF_RUN or CHUNKS_OF_TASK)
  for client in string.gmatch(waiters or '', '%S+') do
    if client ~= 'auction' and client ~= 'watched' and not string.find(client, '=', 1, true) then
      told[client] = told[client] or {}
      told[client][id] = true
    end
  end
end

-- The same for a step of `run`, whose stream has the chunks of its tasks where the workflow has asked for it.
local function add_chunks_of_step(run, step, told, ...)
  local waiters = redis.pcall('HGET', TAG .. 'run:' .. run, 'waiters')
  add_chunks('run ' .. run, type(waiters) == 'string' and waiters, told, 'step', step, ...)
end

-- Tells each client once of all streams that have more.
local function tell_readers(told)
  for client, ids in pairs(told) do
    local names = {}
    for id in pairs(ids) do names[#names + 1] = id end
    tell_client(client, 'chunks', 'nudge chunks', 'value', table.concat(names, ','))
  end
end

-- Another attempt of the task `id` begins: readers learn that the chunks of the one before are void.
local function restart_chunks(id, attempt, waiters, run, step)
  local told = {}
  if run and redis.call('HGET', TAG .. 'task:' .. id, 'emit_to') then
    add_chunks_of_step(run, step, told, 'attempt', attempt, 'mark', 'restart')
  elseif redis.call('EXISTS', TAG .. 'chunks:' .. id) == 1 then
    add_chunks(id, waiters, told, 'attempt', attempt, 'mark', 'restart')
  end
  tell_readers(told)
end
