-- Maintains the indexes and counters behind task and run listings, so that readers never scan keys. The script that
-- changes a state also updates its index.

-- Appends IDs to a capped list, which keeps at least the newest `min_length`.
local function remember_last(key, min_length, ...)
  local count = try('RPUSH', key, ...)
  if type(count) ~= 'number' then return soft('RPUSH', key, ...) end
  if count > 2 * min_length then soft('LTRIM', key, -min_length, -1) end
end

-- Adds finished tasks to `{mesh}:ended:<suffix>`, where `suffix` is `<state>:<capability>`.
local function note_ended(suffix, ids) remember_last(TAG .. 'ended:' .. suffix, 200, unpack(ids)) end

-- Adds a run to its workflow's list of recent starts. `stream` is the workflow's wake-up stream.
local function note_started(id, stream) remember_last(TAG .. 'started:' .. string.sub(stream, #TAG + 6), 5000, id) end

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
  if to == 'failed' then remember_last(TAG .. 'failed-runs', 1000, id) end
end
