#!lua flags=allow-oom
-- Lists or reassigns the unstarted tasks in the inbox of an agent that has no free slot. Only tasks whose agent was
-- chosen by a name, a strategy or a refusal can move. Tasks sent to this exact agent stay.
-- Uses streams, tasks
-- KEYS 1 prefix of the shard  2 inbox of the agent
-- ARGV 1 agent  2 minimum wait in ms  3 maximum number of entries to scan
--      4.. three values per task to move: entry, ID, target agent ('' for the capability's queue)
-- Returns the number of tasks moved. Without ARGV 4, returns {entry, ID, capability, agents that refused it} per
--      movable task, followed by `named` if it has that field. A task that has started or disappeared is skipped.
-- Called by agent.tasks.task_handover.TaskHandover
local agent, now = ARGV[1], clock()
local function is_movable(id, entry)
  local task = redis.pcall('HMGET', TAG .. 'task:' .. id, 'state', 'entry', 'to', 'chosen')
  return not task.err and task[1] == 'queued' and task[2] == entry and task[3] == agent and task[4]
end

if #ARGV < 4 then
  local candidates = {}
  local got = redis.pcall('XRANGE', KEYS[2], '-', text(now - tonumber(ARGV[2])), 'COUNT', ARGV[3])
  for _, e in ipairs(got.err and {} or got) do
    local id = #e[2] <= WIDEST and fields(e[2]).id
    if id and is_movable(id, e[1]) then
      local task = redis.call('HMGET', TAG .. 'task:' .. id, 'capability', 'refused', 'named')
      candidates[#candidates + 1] = {e[1], id, task[1], task[2] or '', task[3] or nil}
    end
  end
  return candidates
end

local done = {}
for i = 4, #ARGV, 3 do
  local entry, id, to = ARGV[i], ARGV[i + 1], ARGV[i + 2]
  if is_movable(id, entry) and (to == '' or redis.call('EXISTS', TAG .. 'inbox:' .. to) == 1) then
    hand_on(id, fields(redis.call('HGETALL', TAG .. 'task:' .. id)), agent, to, agent .. ' has no free slot', now,
      true)
    done[#done + 1] = entry
  end
end
ack_and_delete(KEYS[2], done)
return #done
