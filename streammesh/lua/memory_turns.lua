#!lua flags=allow-oom
-- Lets a few runs finish on a server that is short of memory. In queue order, all runs would grow before any ends. A
-- run that has a turn skips the queues, together with its tasks and children.
-- Uses journal, tasks
-- KEYS 1 prefix of the shard  2.. streams that the agent reads
-- ARGV 1 agent  2 number of turns  3 maximum number of entries  4.. run IDs, each after one character:
--        +  the agent has claimed work of the run, which joins the line for a turn
--        ?  the run asks whether it may commit, and takes a turn if one is free
--        -  the run gives up its turn
-- Returns {number of free turns, the runs that may commit, pairs of stream and entry}. The entries are now pending with
--      the agent, which passes them to task_claim. If the reply is lost, task_renew releases them as strays.
-- Called by agent.claiming.memory_turns.take_turns
-- How many runs keep their place in the line while they wait for something else, such as a signal.
local MAX_IDLE = 32
-- How long a run keeps others waiting without a claim or commit. Running code may be waiting for those others.
local HOLD_MS = {running = 3000, queued = 30000}
-- Bounds on the walk through one run's tasks and children.
local MAX_VISITS, MAX_DEPTH = 32, 32
local OPEN = {queued = true, running = true, parked = true}
local agent, free, room, now = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), clock()
local turns, picked, served, visits = TAG .. 'memory:turns', {}, {}, 0
for s = 2, #KEYS do served[KEYS[s]] = true end

local function root_of(id)
  for _ = 1, MAX_DEPTH do
    local parent = soft('HGET', TAG .. 'run:' .. id, 'parent')
    if not parent or not OPEN[soft('HGET', TAG .. 'run:' .. parent, 'state') or ''] then break end
    id = parent
  end
  return id
end

-- Delivers an entry out of order. task_claim ignores it if the group's cursor reaches it while it is running.
local function pick(stream, entry)
  if room == 0 or not served[stream] then return end
  local pending = redis.pcall('XPENDING', stream, 'agents', entry, entry, 1)
  if pending.err or pending[1] then return end
  if redis.call('XCLAIM', stream, 'agents', agent, 0, entry, 'FORCE', 'JUSTID')[1] then
    picked[#picked + 1], picked[#picked + 2], room = stream, entry, room - 1
  end
end

-- Picks a queued task. Returns its HOLD_MS, or 0 if it has ended or waits for a limit or a delay.
local function visit_task(id)
  local got = soft('HMGET', TAG .. 'task:' .. id, 'state', 'entry', 'capability', 'priority', 'to') or {}
  if (got[2] or '') == '' then return 0 end
  if got[1] == 'queued' then pick(lane_of({capability = got[3], priority = got[4], to = got[5]}), got[2]) end
  return HOLD_MS[got[1] or ''] or 0
end

-- Picks the queued work of a run and its children. Returns their longest HOLD_MS, or nil if the run is not open.
local function visit_run(id)
  local key = TAG .. 'run:' .. id
  local run = soft('HMGET', key, 'state', 'entry', 'capability', 'version') or {}
  if not OPEN[run[1] or ''] then return nil end
  if run[1] == 'queued' and (run[2] or '') ~= '' then pick(runs_of(run[3] or '', run[4]), run[2]) end
  local hold, open = HOLD_MS[run[1]] or 0, redis.call('HSCAN', key, 0, 'MATCH', 'open *', 'COUNT', 200)[2]
  for i = 2, #open, 2 do
    if visits >= MAX_VISITS then break end
    visits = visits + 1
    local kind, target = string.match(open[i], '^(%a+) (%S+)')
    hold = math.max(hold, kind == 'task' and visit_task(target) or kind == 'child' and visit_run(target)
      or kind == 'timer' and (finite(target) or math.huge) < now + HOLD_MS.running and HOLD_MS.running or 0)
  end
  return hold
end

-- The line, as run -> {place, time of the last progress, or 0 while the run waits for a turn}.
local line, last = {}, 0
for id, value in pairs(fields(soft('HGETALL', turns) or {})) do
  local place, at = string.match(value, '^(%d+) (%d+)$')
  line[id] = {finite(place) or 0, finite(at) or 0}
  last = math.max(last, line[id][1])
end

local function note_progress(id, at)
  if not line[id] then last = last + 1 end
  line[id] = {line[id] and line[id][1] or last, at}
  soft('HSET', turns, id, text(line[id][1]) .. ' ' .. text(at))
end

local function remove(id)
  line[id] = nil
  soft('HDEL', turns, id)
end

for i = 4, #ARGV do
  local kind = string.sub(ARGV[i], 1, 1)
  if kind == '+' then note_progress(root_of(string.sub(ARGV[i], 2)), now) end
  if kind == '-' then remove(root_of(string.sub(ARGV[i], 2))) end
end
local order, has_turn, idle, granted = {}, {}, 0, {}
for id in pairs(line) do order[#order + 1] = id end
table.sort(order, function(a, b) return line[a][1] < line[b][1] end)

local function give_turn(id)
  local before = #picked
  visits = 0
  local hold = visit_run(id)
  if hold and (#picked > before or line[id][2] == 0) then note_progress(id, now) end
  if hold and line[id][2] > now - hold then
    free, has_turn[id] = free - 1, true
  elseif hold and idle < MAX_IDLE then
    idle, has_turn[id] = idle + 1, true
  else
    remove(id)
  end
end

for _, id in ipairs(order) do
  if free > 0 then give_turn(id) elseif line[id][2] > 0 then note_progress(id, 0) end
end
for i = 4, #ARGV do
  local id = string.match(ARGV[i], '^%?(.*)')
  local root = id and root_of(id)
  if root and not has_turn[root] and free > 0 then free, has_turn[root] = free - 1, true end
  if root and has_turn[root] then
    note_progress(root, now)
    granted[#granted + 1] = id
  end
end
redis.call('PEXPIRE', turns, 86400000)
return {free, granted, picked}
