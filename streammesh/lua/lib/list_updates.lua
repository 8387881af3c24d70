-- The sources of lists and numbers, so that nobody has to look for tasks and runs. Each changes in the script that
-- changes the state.

-- Appends ids to a list of the last ones, which has `most` at least.
local function remember_last(key, most, ...)
  local count = try('RPUSH', key, ...)
  if type(count) ~= 'number' then return soft('RPUSH', key, ...) end
  if count > 2 * most then soft('LTRIM', key, -most, -1) end
end

-- Tasks have ended: `{mesh}:ended:<state>:<capability>` has the last ones. `word` is that state and capability.
local function note_ended(word, ids) remember_last(TAG .. 'ended:' .. word, 200, unpack(ids)) end

-- The run `id` begins; `stream` has the wake-ups of its workflow.
local function note_started(id, stream) remember_last(TAG .. 'started:' .. string.sub(stream, #TAG + 6), 5000, id) end

-- The run `id` has changed its state; `from` is nothing where it was not there. `{mesh}:tally:<workflow>` counts those
-- that are parked, paused and stuck, and how many have ended in each state; the stream counts the others.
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
