-- Ends one generation of a run and starts the next, possibly as another workflow or version.
-- Uses journal, list_updates, record_index, archive_queue, child_retention, deferred_releases, run_limits, runs, chunks

-- A signal ID is forgotten only if it is this old, and this many newer IDs remain. Senders repeat a signal for days.
local SIGNAL_ID_MS, SIGNAL_IDS = 604800000, 1000

-- Bounds the `signal <id>` fields. Their value is '1' until their generation ends, and then the time of that end.
local function forget_old_signal_ids(key, head, now)
  local stamps, times = {}, {}
  for name, value in pairs(head) do
    if string.sub(name, 1, 7) == 'signal ' then
      if value == '1' then stamps[#stamps + 1], stamps[#stamps + 2] = name, text(now) end
      times[#times + 1] = value ~= '1' and finite(value) or now
    end
  end
  in_batches(stamps, function(...) soft('HSET', key, ...) end)
  if #times <= SIGNAL_IDS then return end
  local old = {}
  for _, time in ipairs(times) do
    if time < now - SIGNAL_ID_MS then old[#old + 1] = time end
  end
  if #old == 0 then return end
  table.sort(old)
  local oldest_kept, forgotten = old[#times - SIGNAL_IDS + 1] or now - SIGNAL_ID_MS, {}
  for name, value in pairs(head) do
    if string.sub(name, 1, 7) == 'signal ' and value ~= '1' and (finite(value) or now) < oldest_kept then
      forgotten[#forgotten + 1] = name
    end
  end
  in_batches(forgotten, function(...) soft('HDEL', key, ...) end)
end

local function archives_generations(workflow, version)
  return redis.call('EXISTS', archive_state()) == 1 and not is_excluded_from_archive(workflow, version)
end

-- Queues a copy of the generation that ends. See runs/archive/file_format.py.
local function archive_generation(id, head, next_name, now)
  local generation, record = tonumber(head.generation) or 0, {}
  for name, value in pairs(head) do
    -- Fields with a space describe open work.
    if not string.find(name, ' ', 1, true) then record[name] = value end
  end
  record.state, record.archive, record.continued_as = 'continued', '-1', next_name
  record.generation, record.finished_at, record.waits, record.lines = text(generation), iso(now), nil, nil
  -- The workflow has seen the whole journal.
  record.committed_at = text(append_journal(id, '{"what":"end","state":"continued","at":"' .. iso(now) .. '"}') or 0)
  set_aside_for_archive(id, (current_life(id) or '') .. ' ' .. record.generation, now, record)
end

-- Moves a running run to another workflow or version, and queues it there.
local function move_run(id, head, workflow, version, now)
  local key, source = TAG .. 'run:' .. id, versioned_name(head.capability, head.version)
  if not has_been(head.moved_from, head.capability, head.version) then
    redis.call('HSET', key, 'moved_from', (head.moved_from and head.moved_from .. ' ' or '') .. source)
  end
  -- With this `turn`, the run counts as not begun, so it has to pass the limits of its new workflow.
  redis.call('HSET', key, 'capability', workflow, 'version', version, 'turn', head.attempt)
  redis.call('HDEL', key, 'waits')
  -- The run keeps its slots in the limits that both have, as it does when it continues as the same version.
  local shared = common_prefix(split_words(head.lines), wanted_lines(workflow, version, head.key))
  if head.lines then leave_lines(id, now, shared) end
  index_run(id, now)
  note_started(id, versioned_name(workflow, version))
  event('run.moved', 'run', id, 'workflow', workflow, 'msg', 'from ' .. source .. ' to ' ..
    versioned_name(workflow, version), 'at', iso(now))
  wake_in_turn(id, workflow, version, now)
end

-- Restarts the journal with the records ARGV[first..last], and releases everything but detached children. `target` is
-- '<workflow> <version>', or '' to keep both. `archived` is the result of `archives_generations`.
local function continue_as_new(id, first, last, target, archived, readers, now)
  local key = TAG .. 'run:' .. id
  local head = fields(redis.call('HGETALL', key))
  local workflow, version = string.match(target, '^(%S+) (%d+)$')
  workflow, version = workflow or head.capability, version or head.version
  local next_name = versioned_name(workflow, version)
  keep_children(id, head, text(tonumber(head.generation) or 0))
  retain_children(id, head, 0, now)
  local kept = {}
  for name in pairs(head) do kept[#kept + 1] = string.match(name, '^keeps .*') end
  in_batches(kept, function(...) soft('HDEL', key, ...) end)
  release_all(id, head, now)
  local unread = {}
  for j = first, last do
    unread[string.match(ARGV[j], '"name": ?"update .-"payload": ?{"id": ?"([^"]+)"') or ''] = true
  end
  fail_updates(id, head, ' continued as new before it answered; sending the update again runs its handler ' ..
    'from the start. To prevent this, await run.updates_done() in the workflow', unread, now)
  forget_old_signal_ids(key, head, now)
  if archived then archive_generation(id, head, next_name, now) end
  redis.call('DEL', TAG .. 'journal:' .. id, TAG .. 'large:' .. id)
  for j = first, last do append_journal(id, ARGV[j]) end
  redis.call('HDEL', key, 'signals_bytes', 'signals_full', 'rested', 'unread', 'held')
  redis.call('HINCRBY', key, 'generation', 1)
  -- New steps reuse the paths of earlier steps and number their chunks from 0 again.
  if redis.call('EXISTS', TAG .. 'chunks:run ' .. id) == 1 then
    add_chunks('run ' .. id, head.waiters, readers, 'attempt', '0', 'mark', 'anew')
  end
  if next_name == versioned_name(head.capability, head.version) then
    wake(id, workflow, version, now)
  else
    move_run(id, head, workflow, version, now)
  end
end
