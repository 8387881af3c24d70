-- Questions that runs ask people. An open question is listed in `{mesh}:asks` and stored in the run's head, where `open
-- <path>` is `ask <due ms> <timeout ms> <JSON>`. Both numbers are 0 if the question has no timeout.
-- Uses gateway_calls, question_index

-- Adds a question to the inbox. `since` is when it was asked, in ms. `to` is the recipient, or ''.
local function list_question(id, path, to, since, now)
  soft('ZADD', TAG .. 'asks', since, id .. ' ' .. path)
  index_question(id .. ' ' .. path, since)
  event('ask.opened', 'run', id, 'question', id .. '/' .. path, 'to', to, 'at', iso(now))
  if to == 'caller' then note_caller_question(id, true, now) end
end

-- Removes a question from the inbox, and returns whether it was there.
local function unlist_question(id, path, resolution, by, now)
  -- Emit only one event: skipping the step both answers and withdraws the question.
  local since = soft('ZSCORE', TAG .. 'asks', id .. ' ' .. path)
  if not since then return false end
  redis.call('ZREM', TAG .. 'asks', id .. ' ' .. path)
  unindex_question(id .. ' ' .. path, since)
  event('ask.' .. resolution, 'run', id, 'question', id .. '/' .. path, 'by', by, 'at', iso(now))
  note_caller_question(id, false, now)
  return true
end

-- Opens the question `body` at `path`. `timeout_ms` is '0' for no timeout.
local function open_question(id, path, timeout_ms, to, body, now)
  local due = timeout_ms == '0' and '0' or text(now + tonumber(timeout_ms))
  redis.call('HSET', TAG .. 'run:' .. id, 'open ' .. path, 'ask ' .. due .. ' ' .. timeout_ms .. ' ' .. body)
  if due ~= '0' then soft('ZADD', TAG .. 'due', due, 'run ' .. id .. ' ' .. path) end
  list_question(id, path, to, text(now), now)
end

-- Closes the question at `path`. `resolution` is answered, declined, expired or withdrawn.
local function close_question(id, path, resolution, by, now)
  soft('ZREM', TAG .. 'due', 'run ' .. id .. ' ' .. path)
  if not unlist_question(id, path, resolution, by, now) then soft('HDEL', TAG .. 'run:' .. id, 'withheld ' .. path) end
end
