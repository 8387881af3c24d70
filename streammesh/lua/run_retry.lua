#!lua
-- Atomically reopens a failed run and those of its descendants that the client has chosen (see runs/retry_plan.py).
-- Uses journal, limits, chunks
-- KEYS 1 prefix of the shard
-- ARGV 1 operator name  2 token of this request  3 the runs as JSON, the failed run first. Each has: id; the expected
--      state and journal length; superseded (journal indexes, ascending); read and number (the journal index and number
--      of the notification from which the workflow continues); steps (JSON); tasks ({task ID, path, failed | open |
--      superseded}); cancelled ({child ID, path} of the reopened children that the failure had cancelled)
-- Returns 'ok' | 'changed' (a run is no longer as expected) | 'stopping task <id>' (a cancelled task is still running).
--      Only 'ok' changes anything. A repeated request returns 'ok'.
-- Called by runs.run_store.Journal.reopen
local now = clock()
local at = iso(now)
local by, token, runs = ARGV[1], ARGV[2], cjson.decode(ARGV[3])
local UNFINISHED = {queued = true, delayed = true, running = true}
local readers = {}

if redis.call('HGET', TAG .. 'run:' .. runs[1].id, 'retried') == token then return 'ok' end
for _, run in ipairs(runs) do
  if redis.call('HGET', TAG .. 'run:' .. run.id, 'state') ~= run.state
    or redis.call('LLEN', TAG .. 'journal:' .. run.id) ~= run.length then
    return 'changed'
  end
  for _, task in ipairs(run.tasks) do
    local record = redis.call('HMGET', TAG .. 'task:' .. task[1], 'state', 'cancel')
    if UNFINISHED[record[1]] and record[2] then return 'stopping task ' .. task[1] end
  end
end

local function superseded(record) return (string.gsub(record, '"what": ?"', '"what":"superseded","was":"', 1)) end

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

-- Journals the result of a task that succeeded after its run had ended. Deletes any other finished task, with its dead
-- letter, so that its step can be enqueued again under the same ID.
local function reset_task(run, id, path, kind)
  local key = TAG .. 'task:' .. id
  local task = fields(redis.call('HGETALL', key))
  if not task.state or UNFINISHED[task.state] then return end
  if task.state == 'succeeded' and kind ~= 'failed' then
    local record = outcome(path, 'succeeded', task.result or 'null', task.finished_at or at)
    return append_journal(run, kind == 'superseded' and superseded(record) or record)
  end
  if task.slots then left_running(id, task, true, now) end
  if task.letter and task.letter ~= '' then soft('XDEL', TAG .. 'dead:' .. task.capability, task.letter) end
  if task.emit_to and task.attempt then add_chunks_of_step(run, path, readers, 'attempt', '1', 'mark', 'restart') end
  redis.call('DEL', key, TAG .. 'chunks:' .. id)
end

for _, run in ipairs(runs) do
  local id, key = run.id, TAG .. 'run:' .. run.id
  local head = fields(redis.call('HGETALL', key))
  for _, kept in ipairs({key, TAG .. 'journal:' .. id, TAG .. 'large:' .. id}) do redis.call('PERSIST', kept) end
  supersede(id, run.superseded)
  append_journal(id, '{"what":"patched","path":"retry/","name":"run retry, which needs a newer agent","after":0}')
  append_journal(id, '{"what":"retry","by":' .. cjson.encode(by) .. ',"steps":' .. run.steps .. ',"at":"' .. at .. '"}')
  for _, task in ipairs(run.tasks) do reset_task(id, task[1], task[2], task[3]) end
  -- The workflow may not ask for such a child again. It must still end with its parent.
  for _, child in ipairs(run.cancelled) do
    redis.call('HSET', key, 'open ~retry/' .. child[2], 'child ' .. child[1] .. ' cancel detached')
  end
  redis.call('HDEL', key, 'error', 'error_at', 'error_detail', 'ending', 'finished_at', 'commit', 'reread', 'rested',
    'waits', 'paused', 'begins', 'deaths', 'tries', 'misfits', 'wedged', 'wedged_at', 'tried', 'answered', 'archive')
  redis.call('HSET', key, 'retried', token, 'committed_at', text(run.read))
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
  wake(id, head.capability, head.version, now, head.state)
  event('run.retried', 'run', id, 'workflow', head.capability, 'msg', 'by ' .. by, 'at', at)
end
tell_readers(readers)
return 'ok'
