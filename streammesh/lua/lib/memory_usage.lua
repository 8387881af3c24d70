-- Counts, samples and rates of stored work, for inspection/memory_usage.py. No function walks over the records.
-- Uses streams, record_sizes, record_index, run_statistics, newest_entries
--
-- A `kind` is tasks, dead or waiting for a capability, runs or open for a workflow, or delayed for the whole shard.
-- The `name` of a workflow lists its versions, separated by spaces.

local TASK_ENDS, RUN_ENDS = {'succeeded', 'failed', 'cancelled', 'expired'}, {'succeeded', 'failed', 'cancelled'}
local TASK_LANES = {'', ':high', ':low'}

local function sum_of(counts)
  local sum = 0
  for _, count in ipairs(counts or {}) do sum = sum + (finite(count) or 0) end
  return sum
end

local function run_indexes(name, groups)
  local keys = {}
  for _, workflow in ipairs(split_words(name)) do
    for _, group in ipairs(groups) do keys[#keys + 1] = index_key(group, workflow) end
  end
  return keys
end

-- Returns how many records exist, and how many have ever ended. Finished tasks have only the second count.
-- Finished runs have two more: how many of the records have succeeded, and how many of those started over an hour ago.
local function count_stored(kind, name)
  local stored, ended = 0, 0
  if kind == 'tasks' then
    ended = sum_of(see('HMGET', TAG .. 'totals:' .. name, unpack(TASK_ENDS)))
  elseif kind == 'dead' then
    stored = see('XLEN', TAG .. 'dead:' .. name) or 0
  elseif kind == 'delayed' then
    stored = see('ZCARD', TAG .. 'due') or 0
  elseif kind == 'waiting' then
    local gated = see('HGET', TAG .. 'gated', name)
    for _, lane in ipairs(TASK_LANES) do
      stored = stored + (see('XLEN', TAG .. 'tasks:' .. name .. lane) or 0) +
        (gated and see('ZCARD', TAG .. 'wait:' .. name .. lane) or 0)
    end
  else
    for _, key in ipairs(run_indexes(name, kind == 'open' and {'open'} or RUN_ENDS)) do
      stored = stored + (see('ZCARD', key) or 0)
    end
    for _, workflow in ipairs(kind == 'runs' and split_words(name) or {}) do
      ended = ended + sum_of(see('HMGET', TAG .. 'tally:' .. workflow, unpack(RUN_ENDS)))
    end
  end
  if kind ~= 'runs' then return {stored, ended} end
  local succeeded, old = 0, 0
  for _, key in ipairs(run_indexes(name, {'succeeded'})) do
    succeeded = succeeded + (see('ZCARD', key) or 0)
    old = old + (see('ZLEXCOUNT', key, '-', '(' .. iso(clock() - 3600000)) or 0)
  end
  return {stored, ended, succeeded, old}
end

-- Returns the index that represents a workflow: the largest group of the version that started a run last.
local function main_index(name, groups)
  local chosen, newest
  for _, workflow in ipairs(split_words(name)) do
    local largest, size = nil, 0
    for _, key in ipairs(run_indexes(workflow, groups)) do
      local count = see('ZCARD', key) or 0
      if count > size then largest, size = key, count end
    end
    local last = largest and see('ZRANGE', largest, -1, -1)[1]
    if last and (not newest or last > newest) then chosen, newest = largest, last end
  end
  return chosen
end

-- Returns up to `most` of the last 200 members of a list or sorted set, evenly spread, starting with the last.
local function spread_members(command, key, most)
  local members, chosen = key and see(command, key, -200, -1) or {}, {}
  local count = math.min(most, #members)
  for n = 0, count - 1 do chosen[n + 1] = members[#members - math.floor(n * #members / count)] end
  return chosen
end

-- Like `spread_members` for an index of runs. If some of them are too recent to be packed, returns only those.
local function spread_runs(index, most)
  local members, recent, since = spread_members('ZRANGE', index, most), {}, iso(clock() - 3600000)
  for _, member in ipairs(members) do
    local finished = see('HGET', TAG .. 'run:' .. string.match(member, '%S*$'), 'finished_at')
    if finished and finished > since then recent[#recent + 1] = member end
  end
  return recent[1] and recent or members
end

-- Returns a sample row of a task or run, or nil if its record is gone.
local function sample_record(kind, id, entry, now)
  local bytes, record = record_bytes(kind, id, entry)
  if not bytes then return nil end
  if kind == 'run' then bytes = bytes + journal_bytes(id, entry) end
  local ttl, finished = see('PTTL', TAG .. kind .. ':' .. id), epoch_ms(record.finished_at)
  -- A run has no TTL while it waits for the archive.
  local expires = ttl >= 0 and now + ttl or finite(record.archive)
  local set_by = string.find(record.waiters or '', 'unique=~call/', 1, true) and 'gateway' or
    record.retention and 'start' or 'code'
  return {math.floor(bytes), finished and expires and math.max(0, expires - finished) or 0,
    math.floor(chunks_bytes(kind == 'run' and 'run ' .. id or id, entry)), set_by}
end

-- Returns a function that samples the next of a stream's newest entries, together with its task record.
local function entry_sampler(key, entry, now)
  local before = '+'
  return function()
    local item = (see('XREVRANGE', key, before, '-', 'COUNT', 1) or {})[1]
    if not item then return nil end
    before = '(' .. item[1]
    local row = sample_record('task', fields(item[2]).id or '', entry, now) or {0, 0, 0, 'code'}
    return {row[1] + math.floor(stream_entry_bytes(item[2])), 0, 0, 'code'}
  end
end

-- Returns a function that samples the next of `members`, and skips those whose record has expired.
local function member_sampler(kind, members, entry, now)
  local at = 0
  return function()
    while at < #members do
      at = at + 1
      local row = sample_record(kind, string.match(members[at], '%S*$'), entry, now)
      if row then return row end
    end
  end
end

-- Returns a function that samples the next of `most` timers. Only those of tasks have a record.
local function timer_sampler(most, entry, now)
  local size, at = see('ZCARD', TAG .. 'due') or 0, 0
  return function()
    if at >= math.min(most, size) then return nil end
    local rank = text(math.floor((at + at * 0.6180339887 % 1) * math.max(1, size / most)))
    local member = see('ZRANGE', TAG .. 'due', rank, rank)[1] or ''
    local row = string.sub(member, 1, 5) == 'task:' and sample_record('task', string.sub(member, 6), entry, now)
    at = at + 1
    return {(row and row[1] or 0) + sorted_member_bytes(#member, entry), 0, 0, 'code'}
  end
end

local function sampler_of(kind, name, most, entry, now)
  if kind == 'dead' then return entry_sampler(TAG .. 'dead:' .. name, entry, now) end
  if kind == 'delayed' then return timer_sampler(most, entry, now) end
  if kind == 'runs' or kind == 'open' then
    local index = main_index(name, kind == 'open' and {'open'} or RUN_ENDS)
    return member_sampler('run', spread_runs(index, most), entry, now)
  end
  local largest, size = '', -1
  if kind == 'tasks' then
    for n, count in ipairs(see('HMGET', TAG .. 'totals:' .. name, unpack(TASK_ENDS)) or {}) do
      if (finite(count) or 0) > size then largest, size = TASK_ENDS[n], finite(count) or 0 end
    end
    return member_sampler('task', spread_members('LRANGE', TAG .. 'ended:' .. largest .. ':' .. name, most), entry, now)
  end
  local in_line
  for _, lane in ipairs(TASK_LANES) do
    local queued, held = see('XLEN', TAG .. 'tasks:' .. name .. lane) or 0, see('ZCARD', TAG .. 'wait:' .. name .. lane)
    if math.max(queued, held or 0) > size then
      largest, size, in_line = name .. lane, math.max(queued, held or 0), (held or 0) > queued
    end
  end
  if not in_line then return entry_sampler(TAG .. 'tasks:' .. largest, entry, now) end
  return member_sampler('task', spread_members('ZRANGE', TAG .. 'wait:' .. largest, most), entry, now)
end

-- Returns up to `most` rows {bytes, retention ms, bytes of chunks, what set the retention: code | start | gateway}.
-- Once this call has read a quarter of BUDGET, it returns a single row.
local function sample_stored(kind, name, most, entry)
  local sample, rows = sampler_of(kind, name, most, entry, clock()), {}
  repeat
    local row = sample()
    rows[#rows + 1] = row
  until not row or #rows >= most or measured_bytes > BUDGET / 4
  return rows
end

-- Returns up to `most` rows {ID, bytes of the journal, 1 if the archive takes the run} of recent succeeded runs.
local function sample_journals(name, most, entry)
  local rows = {}
  for _, member in ipairs(spread_runs(main_index(name, {'succeeded'}), most)) do
    local id = string.match(member, '%S*$')
    local run = see('HMGET', TAG .. 'run:' .. id, 'archive', 'capability', 'version') or {}
    local archived = run[1] and not see('HGET', index_key('archive', 'excluded'), versioned_name(run[2], run[3]))
    if run[2] then rows[#rows + 1] = {id, math.floor(journal_bytes(id, entry)), archived and 1 or 0} end
    if measured_bytes > BUDGET / 4 then break end
  end
  return rows
end

-- Returns how many tasks had ended in `states` at the first snapshot from `since` on, the start of that snapshot's
-- interval, and the length of an interval. Returns nil if nothing has happened since. See `count_tasks`.
local function ended_before(name, states, since, now)
  local fine = now - since <= 3660000
  local interval = fine and 30000 or 300000
  local from = math.floor(since / interval) * interval
  for hour = math.floor(from / 3600000) * 3600000, now, 3600000 do
    local key, first, chosen = TAG .. 'hour:' .. name .. ':' .. string.sub(iso(hour), 1, 13) .. (fine and ':fine' or '')
    for _, field in ipairs(see('HKEYS', key) or {}) do
      local minute, second = string.match(field, '^(%d%d):?(%d*)$')
      local at = minute and hour + minute * 60000 + (tonumber(second) or 0) * 1000
      if at and at >= from and at < (first or math.huge) then first, chosen = at, field end
    end
    if first then
      local snapshot, count = see('HGET', key, chosen), 0
      for _, state in ipairs(states) do
        count = count + (finite(string.match(snapshot, '"' .. state .. '":(%d+)')) or 0)
      end
      return count, first, interval, from
    end
  end
end

local function task_rate(name, states, window, now)
  local total = sum_of(see('HMGET', TAG .. 'totals:' .. name, unpack(states)))
  local before, first, interval, from = ended_before(name, states, now - window, now)
  if not before then return {0, 0, window} end
  if before > 0 then return {math.max(0, total - before), math.max(0, total - before), now - from} end
  -- The work began within the window, at an unknown time in its first interval. A finer snapshot may exist.
  local _, finer, shorter = ended_before(name, states, first, now)
  from = finer and finer + shorter or first + interval
  return {total, math.max(0, total - (ended_before(name, states, from, now) or total)), math.max(0, now - from)}
end

local function run_rate(name, window, now)
  local function started_since(ms)
    local count = 0
    for _, key in ipairs(run_indexes(name, {'open', unpack(RUN_ENDS)})) do
      count = count + (see('ZLEXCOUNT', key, '[' .. iso(ms), '+') or 0)
    end
    return count
  end
  -- Only the largest group tells how far back the indexes reach, because an operator may have pruned it alone.
  local first = now
  for _, workflow in ipairs(split_words(name)) do
    local index = main_index(workflow, RUN_ENDS)
    first = math.min(first, index and epoch_ms(string.sub(see('ZRANGE', index, 0, 0)[1], 1, 24)) or now)
  end
  local all = started_since(now - window)
  if first <= now - window then return {all, all, window} end
  local from = first + math.floor(math.min(30000, window / 4))
  return {all, started_since(from), math.max(0, now - from)}
end

-- Returns {the records added in the last `window` ms, those of them that count toward the rate, the ms in which these
-- were added}. If the work began within the window, its first half minute does not count, so a burst has no rate.
local function rate_of_stored(kind, name, window)
  if kind == 'runs' then return run_rate(name, window, clock()) end
  return task_rate(name, kind == 'dead' and {'dead'} or TASK_ENDS, window, clock())
end
