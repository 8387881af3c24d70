-- Who is told of an outcome: the run that waits for it, clients, auctions.
-- Uses journal, debounce_order
-- Ends with auction_endings

-- The key of a record: ids of runs, auctions, votes and updates are passed about as 'run <id>', 'auction <id>' and so
-- on, all others are tasks.
local function key_of(id)
  local kind, rest = string.match(id, '^(%l+) (.*)')
  if kind == 'run' or kind == 'auction' or kind == 'update' or kind == 'vote' then return TAG .. kind .. ':' .. rest end
  return TAG .. 'task:' .. id
end

-- The `record` of a failure in the journal of a run, with `more` fields and the end of the traceback `detail`.
local function with_detail(record, more, detail)
  if #detail > 1000 then
    -- Not a long text of the error, which the record has already: it would leave no room for the place.
    detail = string.gsub(detail, '[^\n]+', function(line) return #line > 400 and '...' or line end)
  end
  -- Whole lines, and so whole characters.
  if #detail > 1000 then detail = string.match(string.sub(detail, -1000), '\n(.*)$') or '' end
  local before, at = string.match(record, '^(.*)(,"at":"[^"]*"})$')
  return before .. more .. ',"detail":' .. cjson.encode(detail) .. at
end

-- The record of a task's end in the journal of a run; of a failure with its attempts and the end of its traceback.
local function outcome_of_task(id, path, state, value, now)
  local record = outcome(path, state, value, iso(now))
  if state ~= 'dead' and state ~= 'failed' then return record end
  local r = soft('HMGET', TAG .. 'task:' .. id, 'attempt', 'error_detail') or {}
  return with_detail(record, ',"attempts":' .. text(finite(r[1]) or 0), r[2] or '')
end

-- Tells the run that a task works for, and every waiting client, what became of it. `r` has run, step and waiters. For
-- clients it is a hint: the record is the truth. A task that was auctioned has the waiter 'auction'.
-- Waiter -> what ends it: `auction_endings` puts itself in. The waiters `unique=<key>`, `run=<id>=<path>` and
-- `forwarded=<task>` are no clients either.
local ENDINGS = {}

-- A task has left its key: the next one may come, unless it is to stay unique for some time after it has succeeded.
function ENDINGS.unique(id, key, state, value, now)
  local name = TAG .. 'unique:' .. key
  local holder, kept = string.match(soft('GET', name) or '', '^(%S+) (%d+)$')
  if holder ~= id then return end
  if state == 'succeeded' and tonumber(kept) > now then
    redis.call('PEXPIRE', name, text(kept - now))
    -- Who asks for it again gets this one, and its result.
    local key = TAG .. 'task:' .. id
    if redis.call('PTTL', key) < kept - now then redis.call('PEXPIRE', key, text(kept - now)) end
  else
    redis.call('DEL', name)
  end
end

-- A run waits for a task that others may count on as well.
function ENDINGS.run(id, command, state, value, now)
  local run, path = string.match(command, '^(.-)=(.+)$')
  tell_run(run, path, outcome_of_task(id, path, state, value, now), now, 'task ' .. id)
end

-- It has done the work of a task in another shard, which an agent lets go on.
function ENDINGS.forwarded(id, task, state, value, now)
  soft('ZADD', TAG .. 'due', text(now), 'forwarded ' .. task)
end

local function notify_waiters(id, r, state, value, now)
  if r.run and r.step then tell_run(r.run, r.step, outcome_of_task(id, r.step, state, value or '', now), now,
    'task ' .. id) end
  local waiters = r.waiters
  if not waiters then return end
  for client in string.gmatch(waiters, '%S+') do
    if client == 'watched' then
      -- No client: the next word is one that watches.
    elseif client == DEBOUNCE_WAITER then
      leave_debounce(id, now)
    elseif client == 'auction' then
      ENDINGS.auction(string.gsub(id, '/work$', ''), state, value or '', now)
    elseif string.find(client, '=', 1, true) then
      local word, what = string.match(client, '^(%a+)=(.+)$')
      ENDINGS[word](id, what, state, value or '', now)
    elseif value and #value <= 4096 then
      tell_client(client, id, state, 'value', value)
    else
      tell_client(client, id, state)
    end
  end
end
