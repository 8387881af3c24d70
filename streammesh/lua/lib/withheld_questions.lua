-- A run withdraws its questions when its code handles a cancellation, which a paused or stuck run cannot do. So the
-- cancellation itself takes them out of `{mesh}:asks`, with those of the children and roles that it will reach. They
-- return if the run parks and still waits for them. Until then, the head has the field `cancelling`, and the head of
-- each asking run has `withheld <path>`, which is `<ms at which it was asked> <ID of the cancelled run>`.
-- Uses journal, questions

-- How many more open commands this script visits for runs that will soon handle their cancellation themselves.
local WITHHOLDING = {left = 400}

local function is_halted(state) return state == 'paused' or state == 'stuck' end

-- Returns whether a run has a cancellation that its code may not have seen. Release 0.7 left the field behind.
local function is_cancelling(state, cancelling)
  return cancelling and (is_halted(state) or state == 'queued' or state == 'running')
end

-- Returns the runs that end if the open command `target` is dropped.
local function dependent_runs(target)
  local child, close = string.match(target, '^child (%S+) ?(%S*)')
  if child then return {close ~= 'abandon' and child or nil} end
  local runs, vote = {}, string.match(target, '^vote (%S+)$')
  for task in string.gmatch(vote and soft('HGET', TAG .. 'vote:' .. vote, 'tasks') or '', '%S+ (%S+)') do
    runs[#runs + 1] = soft('HGET', TAG .. 'task:' .. task, 'follows') or nil
  end
  return runs
end

-- Calls `visit` with the run, path and head of each question that a cancellation of the run `root` reaches.
local function visit_questions(root, budget, visit)
  local runs, seen = {root}, {}
  for _, id in ipairs(runs) do
    local head = fields(not seen[id] and soft('HGETALL', TAG .. 'run:' .. id) or {})
    seen[id] = true
    -- A descendant's own cancellation decides about its questions.
    for name, target in pairs((id == root or not is_cancelling(head.state, head.cancelling)) and head or {}) do
      local path = string.match(name, '^open (.+)$')
      if path then
        budget.left = budget.left - 1
        if budget.left < 0 then return end
        if string.sub(target, 1, 4) == 'ask ' then visit(id, path, head) end
        for _, run in ipairs(dependent_runs(target)) do runs[#runs + 1] = run end
      end
    end
  end
end

-- Takes the questions that a cancellation of the run `root` reaches out of the inbox.
local function withhold_questions(root, state, now)
  redis.call('HSET', TAG .. 'run:' .. root, 'cancelling', '1')
  visit_questions(root, is_halted(state) and {left = math.huge} or WITHHOLDING, function(id, path, head)
    local listed = soft('ZSCORE', TAG .. 'asks', id .. ' ' .. path)
    local since = listed or string.match(head['withheld ' .. path] or '', '^%S+') or text(now)
    redis.call('HSET', TAG .. 'run:' .. id, 'withheld ' .. path, since .. ' ' .. root)
    if listed then unlist_question(id, path, 'withdrawn', '', now) end
  end)
end

-- Lists a withheld question again. It keeps its time, which its answer links contain.
local function restore_question(id, path, head, now)
  local since = string.match(head['withheld ' .. path] or '', '^%S+')
  if not since then return end
  redis.call('HDEL', TAG .. 'run:' .. id, 'withheld ' .. path)
  local readable, body = pcall(cjson.decode, string.match(head['open ' .. path], '{.*') or '')
  list_question(id, path, readable and body.to or '', since, now)
end

-- Restores the questions that the run `root` still waits for, after it has handled its cancellation.
local function restore_questions(root, now)
  redis.call('HDEL', TAG .. 'run:' .. root, 'cancelling')
  visit_questions(root, {left = math.huge}, function(id, path, head) restore_question(id, path, head, now) end)
end

-- Withholds the new question of the run `id` if the cancellation of a paused or stuck ancestor will reach it.
local function withhold_for_ancestors(id, now)
  -- The ID of a child or a role has one of these characters.
  local parent, seen = string.find(id, '[:~/]') and soft('HGET', TAG .. 'run:' .. id, 'parent'), {}
  while parent and not seen[parent] do
    local head = soft('HMGET', TAG .. 'run:' .. parent, 'state', 'cancelling', 'parent') or {}
    if head[2] and is_halted(head[1]) then return withhold_questions(parent, head[1], now) end
    seen[parent], parent = true, head[3]
  end
end

-- Asks the code of a run to stop. Only `cancel_run` calls this.
local function tell_cancel(id, by, now)
  local status = tell_run(id, '', '{"what":"cancel","by":' .. cjson.encode(by) .. ',"at":"' .. iso(now) .. '"}', now)
  if status == 'told' or status == 'woken' and redis.call('EXISTS', TAG .. 'asks') == 1 then
    withhold_questions(id, redis.call('HGET', TAG .. 'run:' .. id, 'state'), now)
  end
end
