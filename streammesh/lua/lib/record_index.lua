-- Indexes every run, and every task that has headers. The record is the truth: readers check each entry against it.
--
-- The indexes are sorted sets in byte order. A position is `<time> <id>`, with the start time of a run or the enqueue
-- time of a task. `kind` is 'run' or 'task'.
--   started:~<group>:<workflow>  positions of runs. The groups are open, succeeded, failed and cancelled.
--   started:~<kind>:headers      `<header digest> <position>`
--   started:~<kind>:ids          `<id> <time> <workflow or -> <header digests>`, which names all entries of a record
--   started:~<kind>:expiry       ID -> ms at which index_sweep checks whether the record has expired or can be packed
-- The names start with `started:`, and writers use no further commands, so that existing ACL rules cover them.

local function index_key(first, second) return TAG .. 'started:~' .. first .. ':' .. second end

local function header_digest(field, value) return string.sub(redis.sha1hex(field .. '=' .. value), 1, 16) end

-- A raw XADD can store any string as a time. Such a record sorts last.
local function index_time(stored)
  return stored and #stored == 24 and string.match(stored, '^%d%d%d%d%-[%d:.T-]+Z$') or '0000-00-00T00:00:00.000Z'
end

local function versioned_name(workflow, version)
  return (workflow or '') .. ((version or '1') ~= '1' and '@' .. version or '')
end

local function index_group(state)
  return (state == 'succeeded' or state == 'failed' or state == 'cancelled') and state or 'open'
end

-- Returns the sorted header digests among the fields and values `flat[first..last]`, or nil if there are none.
local function header_digests(flat, first, last)
  local digests
  for j = first, last, 2 do
    if string.sub(flat[j], 1, 7) == 'header.' then
      digests = digests or {}
      digests[#digests + 1] = header_digest(flat[j], flat[j + 1])
    end
  end
  if digests then table.sort(digests) end
  return digests
end

local function id_entry(id, time, workflow, digests)
  return id .. ' ' .. time .. ' ' .. workflow .. (digests and ' ' .. table.concat(digests, ' ') or '')
end

local function add_to_index(kind, id, time, workflow, digests)
  soft('ZADD', index_key(kind, 'ids'), '0', id_entry(id, time, workflow, digests))
  if not digests then return end
  local members = {}
  for n, digest in ipairs(digests) do members[2 * n - 1], members[2 * n] = '0', digest .. ' ' .. time .. ' ' .. id end
  soft('ZADD', index_key(kind, 'headers'), unpack(members))
end

-- A run is in at most one group.
local function leave_group(workflow, position)
  for _, group in ipairs({'succeeded', 'open', 'failed', 'cancelled'}) do
    if soft('ZREM', index_key(group, workflow), position) == 1 then return end
  end
end

-- Removes the entries of `id`, except those of the ID entry `kept`. Returns whether `kept` exists.
local function remove_from_index(kind, id, kept)
  local ids, found = index_key(kind, 'ids'), false
  for _, entry in ipairs(soft('ZRANGE', ids, '[' .. id .. ' ', '(' .. id .. '!', 'BYLEX') or {}) do
    if entry == kept then
      found = true
    else
      local time, workflow, digests = string.match(string.sub(entry, #id + 2), '^(%S*) ?(%S*)(.*)$')
      for digest in string.gmatch(digests, '%S+') do
        soft('ZREM', index_key(kind, 'headers'), digest .. ' ' .. time .. ' ' .. id)
      end
      if kind == 'run' then leave_group(workflow, time .. ' ' .. id) end
      redis.call('ZREM', ids, entry)
    end
  end
  return found
end

-- Makes the indexes agree with the record of the run `id`, whatever has happened to the record. Call it after
-- reopening a run or changing its headers. It is idempotent.
local function index_run(id, now)
  local flat = redis.pcall('HGETALL', TAG .. 'run:' .. id)
  local run = flat.err and {} or fields(flat)
  if not run.state then return remove_from_index('run', id) end
  local time, workflow = index_time(run.started_at), versioned_name(run.capability, run.version)
  local digests, group = header_digests(flat, 1, #flat), index_group(run.state)
  local known = remove_from_index('run', id, id_entry(id, time, workflow, digests))
  if known then leave_group(workflow, time .. ' ' .. id) end
  add_to_index('run', id, time, workflow, digests)
  soft('ZADD', index_key(group, workflow), '0', time .. ' ' .. id)
  soft('SADD', TAG .. 'workflows', workflow)
  -- The sweep reads the real expiry, because producers may not call PTTL.
  if group ~= 'open' then soft('ZADD', index_key('run', 'expiry'), 'NX', text(now), id) end
end

-- A faster `index_run` for a new record.
local function index_new_run(id, workflow, at, digests)
  add_to_index('run', id, at, workflow, digests)
  soft('ZADD', index_key('open', workflow), '0', at .. ' ' .. id)
end

-- Makes index_sweep visit a finished run when it expires, or earlier for packing (lib/packing.lua).
local function visit_finished_run(id, state, expires, now)
  local at = state == 'succeeded' and math.min(expires, now + 3600000) or expires
  soft('ZADD', index_key('run', 'expiry'), text(at), id)
end

-- A faster `index_run` for a run that has just finished. `head` is its record, and `expires` is in epoch ms.
local function index_finished_run(id, head, state, expires, now)
  local workflow, position = versioned_name(head.capability, head.version), (head.started_at or '') .. ' ' .. id
  if soft('ZREM', index_key('open', workflow), position) == 1 then
    soft('ZADD', index_key(state, workflow), '0', position)
  else
    index_run(id, now)
  end
  visit_finished_run(id, state, expires, now)
  soft('HINCRBY', TAG .. 'tally:' .. workflow, 'indexed_ends', '1')
end

-- Indexes a task's headers. Settling does not touch the index, so the sweep polls for the task's expiry.
local function index_new_task(id, at, digests, now)
  add_to_index('task', id, at, '-', digests)
  soft('ZADD', index_key('task', 'expiry'), 'NX', text(now + 600000), id)
end

-- A faster `index_new_task` for up to 1,000 tasks with the same headers.
local function index_new_tasks(ids, at, digests, now)
  local function add(index, rank, before, after)
    local members = {}
    for n, id in ipairs(ids) do members[2 * n - 1], members[2 * n] = rank, before .. id .. after end
    soft('ZADD', index_key('task', index), 'NX', unpack(members))
  end
  add('ids', '0', '', id_entry('', at, '-', digests))
  for _, digest in ipairs(digests) do add('headers', '0', digest .. ' ' .. at .. ' ', '') end
  add('expiry', text(now + 600000), '', '')
end

-- Makes the indexes agree with a task that has `digests` (nil for no headers) and was enqueued at `at`.
local function index_task(id, at, digests, now)
  remove_from_index('task', id, digests and id_entry(id, index_time(at), '-', digests))
  if digests then index_new_task(id, index_time(at), digests, now) end
end

-- Calls `index_task` after the headers or the enqueue time of a record have changed.
local function reindex_task(id, now)
  local flat = redis.call('HGETALL', TAG .. 'task:' .. id)
  index_task(id, fields(flat).enqueued_at, header_digests(flat, 1, #flat), now)
end
