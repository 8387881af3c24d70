-- Maintains the indexes and counters behind task and run listings, so that readers never scan keys. The script that
-- changes a state also updates its index.
-- Uses record_index, progress_watchers

-- Appends IDs to a capped list, which keeps at least the newest `min_length`.
local function remember_last(key, min_length, ...)
  local count = try('RPUSH', key, ...)
  if type(count) ~= 'number' then return soft('RPUSH', key, ...) end
  if count > 2 * min_length then soft('LTRIM', key, -min_length, -1) end
end

-- Adds finished tasks to `{mesh}:ended:<suffix>`, where `suffix` is `<state>:<capability>`.
local function note_ended(suffix, ids) remember_last(TAG .. 'ended:' .. suffix, 200, unpack(ids)) end

-- Adds an indexed run to its workflow's list of recent starts, which the index gaps and the storage check read. See
-- index_gaps for the tally's fields.
local function note_started(id, workflow)
  local list, tally = TAG .. 'started:' .. workflow, TAG .. 'tally:' .. workflow
  local length = soft('RPUSH', list, id)
  if not length then return end
  if length == 1 then
    soft('SADD', TAG .. 'workflows', workflow)
    return soft('HSET', tally, 'indexed_starts', '1', 'indexed_first', id)
  end
  local indexed = soft('HINCRBY', tally, 'indexed_starts', '1')
  if indexed and indexed ~= length then redis.call('HINCRBY', tally, 'indexed_starts', '-1') end
  if length <= 10000 then return end
  local current = indexed == length and redis.call('HGET', tally, 'indexed_first') == redis.call('LINDEX', list, 0)
  redis.call('LTRIM', list, -5000, -1)
  if current then
    redis.call('HSET', tally, 'indexed_starts', '5000', 'indexed_first', redis.call('LINDEX', list, 0))
  end
end

-- Counts a run's state change. `from` is nil if the previous state was not counted. `{mesh}:tally:<workflow>` counts
-- parked, paused, stuck and finished runs. The wake-up stream gives the queued and running counts.
local function count_run(id, stream, from, to, now)
  local tally = TAG .. 'tally:' .. string.sub(stream, #TAG + 6)
  local halted = from == 'paused' or from == 'stuck'
  if halted or from == 'parked' then soft('HINCRBY', tally, from, '-1') end
  if to ~= 'queued' then soft('HINCRBY', tally, to, '1') end
  if to == 'paused' or to == 'stuck' then
    soft('ZADD', TAG .. 'halted-runs', text(now), id)
  elseif halted then
    soft('ZREM', TAG .. 'halted-runs', id)
  end
  if halted or to == 'paused' or to == 'stuck' then
    tell_run_watchers(id, soft('HGET', TAG .. 'run:' .. id, 'waiters'))
  end
  -- A finished run has been reopened.
  if from and index_group(from) ~= 'open' then index_run(id, now) end
  if to == 'failed' then remember_last(TAG .. 'failed-runs', 1000, id) end
end
