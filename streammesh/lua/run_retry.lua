#!lua
-- Atomically reopens a failed run and those of its descendants that the client has chosen (see runs/retry/plan.py).
-- Uses journal, limits, chunks, retry_check, reopened_children, gateway_calls, run_limits
-- KEYS 1 prefix of the shard
-- ARGV 1 operator name  2 token of this request  3 the runs as JSON, the failed run first. Each has:
--      id; the expected state and journal length; superseded (journal indexes, ascending); read and number (the
--      journal index and number of the notification from which the workflow continues); members (of the `retry` record,
--      as JSON); work ({target, path, kind})
--      A target is a task ID, 'run <id>', or 'auction' if only the run's own notes have its ID. The kinds are
--      failed (it runs again), open (the journal has no outcome) and kept (as open, but the command is not superseded).
-- Returns 'ok' | 'changed' (a run is no longer as expected) | 'stopping <what>' (work is still running) |
--      'missing <run> <path>' (it is unknown whether the work was done). Only 'ok' changes anything. A repeated request
--      returns 'ok'.
-- Called by runs.run_store.Journal.reopen
local now = clock()
local at = iso(now)
local by, token, runs = ARGV[1], ARGV[2], cjson.decode(ARGV[3])
local readers = {}

if redis.call('HGET', TAG .. 'run:' .. runs[1].id, 'retried') == token then return 'ok' end
local problem = retry_problem(runs)
if problem then return problem end

-- Marks records as superseded. Every record keeps its index, by which large records and forks refer to it.
local function supersede(id, indexes)
  local journal, large, first = TAG .. 'journal:' .. id, TAG .. 'large:' .. id, indexes[1]
  local tail = redis.call('LRANGE', journal, text(first), '-1')
  for _, index in ipairs(indexes) do
    local record = tail[index - first + 1]
    local field = large_of(record)
    local whole = field and redis.call('HGET', large, field)
    if whole then redis.call('HSET', large, field, superseded(whole)) end
    tail[index - first + 1] = superseded(record)
  end
  redis.call('LTRIM', journal, '0', text(first - 1))
  for from = 1, #tail, 1000 do redis.call('RPUSH', journal, unpack(tail, from, math.min(from + 999, #tail))) end
end

-- Deletes a finished task with its dead letter, so that its step can be enqueued again under the same ID.
local function delete_task(run, id, path)
  local key = TAG .. 'task:' .. id
  local task = fields(redis.call('HGETALL', key))
  if not task.finished_at then return end
  if task.slots then left_running(id, task, true, now) end
  if task.letter and task.letter ~= '' then soft('XDEL', TAG .. 'dead:' .. task.capability, task.letter) end
  if task.emit_to and task.attempt then add_chunks_of_step(run, path, readers, 'attempt', '1', 'mark', 'restart') end
  redis.call('DEL', key, TAG .. 'chunks:' .. id)
end

for n, run in ipairs(runs) do
  local id, key = run.id, TAG .. 'run:' .. run.id
  local head = fields(redis.call('HGETALL', key))
  for _, kept in ipairs({key, TAG .. 'journal:' .. id, TAG .. 'large:' .. id}) do redis.call('PERSIST', kept) end
  supersede(id, run.superseded)
  append_journal(id, '{"what":"patched","path":"retry/2","name":"run retry, which needs a newer agent","after":0}')
  append_journal(id, '{"what":"retry","by":' .. cjson.encode(by) .. ',' .. run.members .. ',"at":"' .. at .. '"}')
  for _, work in ipairs(run.work) do
    redis.call('HDEL', TAG .. 'large:' .. id, 'late ' .. work[2])
    if work.result ~= '' then
      append_journal(id, work[3] == 'kept' and work.result or superseded(work.result))
    else
      delete_task(id, work[1], work[2])
    end
  end
  redis.call('HDEL', key, 'error', 'error_at', 'error_detail', 'ending', 'finished_at', 'commit', 'reread', 'rested',
    'waits', 'paused', 'begins', 'deaths', 'tries', 'misfits', 'wedged', 'wedged_at', 'tried', 'answered', 'archive',
    'expires')
  -- An agent of an earlier release leaves a failed run in its lines.
  if head.lines then leave_lines(id, now) end
  redis.call('HSET', key, 'retried', token, 'committed_at', text(run.read), 'turn', head.attempt or '0')
  redis.call('HINCRBY', key, 'retries', 1)
  -- Chunks are numbered by notification (see run_commit), and those numbers are used again.
  local life, emitted = string.match(head.emitted or '', '^(%S+) (%d+)$')
  if life then
    redis.call('HSET', key, 'emitted', life .. ' ' .. text(math.min(tonumber(emitted), run.number * 1048576)))
  end
  if (finite(head.deadline) or 0) > now then
    soft('ZADD', TAG .. 'due', head.deadline, 'end ' .. id)
  else
    redis.call('HDEL', key, 'deadline')
  end
  if n == 1 then wake_in_turn(id, head.capability, head.version, now, head.state) else pause_reopened(id, head, now) end
  reopen_call(id, head, now)
  event('run.retried', 'run', id, 'workflow', head.capability, 'msg', 'by ' .. by, 'at', at)
end
tell_readers(readers)
return 'ok'
