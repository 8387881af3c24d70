-- A retry reopens a failed child in the state 'paused'. The child continues only when its parent asks for it again, so
-- it runs in its turn, and with the input that the parent gives it now. See runs/engine/earlier_calls.py.
-- Uses journal, list_updates, run_limits

local function superseded(record) return (string.gsub(record, '"what": ?"', '"what":"superseded","was":"', 1)) end

-- The parent's open command that ends the child if the parent never asks for it.
local function reopened_field(child) return 'open ~reopened/' .. child end

local function pause_reopened(id, head, now)
  redis.call('HSET', TAG .. 'run:' .. id, 'state', 'paused', 'agent', '',
    'paused', 'the retry of run ' .. head.parent .. ', which has not reached this child yet')
  count_run(id, runs_of(head.capability or '', head.version), head.state, 'paused', now)
  redis.call('HSET', TAG .. 'run:' .. head.parent, reopened_field(id), 'child ' .. id .. ' terminate detached')
end

-- `deadline` is that of the parent's new call, in epoch ms or as '+ms', or nil.
local function resume_reopened(parent, id, deadline, now)
  if redis.call('HDEL', TAG .. 'run:' .. parent, reopened_field(id)) == 0 then return end
  local key = TAG .. 'run:' .. id
  local child = redis.call('HMGET', key, 'state', 'capability', 'version')
  if child[1] ~= 'paused' then return end
  if deadline then
    local due = text(tonumber(deadline) + (string.sub(deadline, 1, 1) == '+' and now or 0))
    redis.call('HSET', key, 'deadline', due)
    soft('ZADD', TAG .. 'due', due, 'end ' .. id)
  end
  redis.call('HDEL', key, 'paused')
  wake_in_turn(id, child[2], child[3], now, 'paused')
end

-- Gives a paused child another input. The workflow starts again, and its earlier results go to equal calls. `headers`
-- is the start record's member. Returns false if the child has continued in the meantime.
local function replace_input(parent, id, input, digest, headers, now)
  local key, at = TAG .. 'run:' .. id, iso(now)
  if redis.call('HGET', key, 'state') ~= 'paused'
    or redis.call('HEXISTS', TAG .. 'run:' .. parent, reopened_field(id)) == 0 then
    return false
  end
  local records = read_journal(id, '0', '-1')
  local first = string.sub(records[1], 1, string.find(records[1], '"input":', 1, true) + 7)
  redis.call('DEL', TAG .. 'journal:' .. id)
  append_journal(id, first .. input .. headers .. string.match(records[1], ',"at":"[^"]*"}$'))
  local stays = {signal = true, cancel = true, retry = true, resent = true, superseded = true}
  for n = 2, #records do
    local record = records[n]
    local mark = string.find(record, '^{"what":"patched","path":"retry/')
    append_journal(id, (mark or stays[string.match(record, '"what": ?"(%a+)"')]) and record or superseded(record))
  end
  append_journal(id, '{"what":"retry","by":"its parent","steps":[],"kept":-1,"new_input":true,"at":"' .. at .. '"}')
  redis.call('HSET', key, 'committed_at', '0')
  if digest ~= '' then redis.call('HSET', key, 'input', digest) end
  return true
end
