-- Keeps the outcomes that a run no longer waits for, because a retry must know whether the work was done. A task's own
-- record expires much earlier than a failed run.
-- Uses large_values
--
-- The field `late <path>` of the run's `large:` hash is the command's target, such as 'task <id>'. Once the target has
-- ended, a newline follows, and then the journal record if it succeeded.

local function expect_late_outcome(id, path, target) soft('HSET', TAG .. 'large:' .. id, 'late ' .. path, target) end

-- Stores the outcome of a command that its run has released.
local function keep_late_outcome(id, path, target, record)
  local large, succeeded = TAG .. 'large:' .. id, string.sub(record, 1, 14) == '{"what":"done"'
  local note = soft('HGET', large, 'late ' .. path)
  -- A shared task that has failed can be replayed.
  if note ~= target and note ~= target .. '\n' then return end
  soft('HSET', large, 'late ' .. path, target .. '\n' .. (succeeded and record or ''))
  if succeeded then hold_for_run(id, record) end
end

-- Returns the target of the command at `path`, and its record: '' if it did not succeed, or nil if it has not ended.
local function late_outcome(id, path)
  local note = redis.pcall('HGET', TAG .. 'large:' .. id, 'late ' .. path)
  if type(note) ~= 'string' then return nil end
  local cut = string.find(note, '\n', 1, true)
  if cut then return string.sub(note, 1, cut - 1), string.sub(note, cut + 1) end
  return note
end
