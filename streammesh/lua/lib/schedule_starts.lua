-- Starts the task or run of a schedule.
-- Uses streams, journal, tasks, deduplication, runs, run_cancellation, shared_tasks

-- Returns whether the schedule's task or run `id` is unfinished.
local function occurrence_is_open(schedule, id)
  local state = redis.pcall('HGET', key_of((schedule.workflow and 'run ' or '') .. id), 'state')
  if type(state) ~= 'string' then return false end
  return not (state == 'succeeded' or state == 'failed' or state == 'cancelled' or state == 'dead'
    or state == 'expired')
end

-- Returns the unfinished tasks or runs that a new occurrence overlaps, except the IDs in the words `ignored`. They are
-- the most recent one, and the `earlier` ones that were unfinished at a manual start.
local function overlapped(schedule, ignored)
  local found = {}
  if schedule.overlap == 'allow' then return found end
  for id in string.gmatch((schedule.earlier or '') .. ' ' .. (schedule.last or ''), '%S+') do
    if not string.find(' ' .. ignored .. ' ', ' ' .. id .. ' ', 1, true) and occurrence_is_open(schedule, id) then
      found[#found + 1] = id
    end
  end
  return found
end

-- Returns the schedule's headers as record fields.
local function headers_of_schedule(schedule)
  local found = {}
  for name, value in pairs(schedule.headers and cjson.decode(schedule.headers) or {}) do
    found['header.' .. name] = value
  end
  return found
end

local function stream_of_schedule(schedule)
  return schedule.task and lane_of({capability = schedule.task, priority = schedule.priority})
    or runs_of(schedule.workflow or '', schedule.version)
end

-- Returns the deadline in epoch ms of the occurrence that is due at `due`, or nil.
local function occurrence_deadline(schedule, due)
  local seconds = finite(schedule.deadline)
  return seconds and due + math.floor(1000 * seconds + 0.5)
end

-- Returns whether that occurrence would reach its deadline before it could start.
local function is_overdue(schedule, due, now)
  local delay = tonumber(string.match(schedule.debounce or '0', '^%d+')) or 0
  return (occurrence_deadline(schedule, due) or math.huge) <= now + delay
end

-- Starts one occurrence of a schedule as a run or task with the ID `id`. An existing ID is left unchanged. Returns
-- false and changes nothing if the target stream cannot be written.
local function start_occurrence(name, schedule, id, occurrence, due, now)
  local at, given, deadline = iso(now), headers_of_schedule(schedule), occurrence_deadline(schedule, due)
  given.deadline = deadline and text(deadline) or nil
  local digest, unset = string.match(schedule['~unset'] or '', '^(%S+) (.*)$')
  if digest == schedule.digest then given['~unset'] = unset end
  if schedule.workflow then
    -- `start_run` reads its pairs from ARGV.
    local pairs_at = next(given) and #ARGV + 1 or 0
    if pairs_at > 0 then ARGV[pairs_at] = 0 end
    for field, value in pairs(given) do
      ARGV[pairs_at] = ARGV[pairs_at] + 1
      table.insert(ARGV, field)
      table.insert(ARGV, value)
    end
    -- A schedule that release 0.4 created has no salt. Adding one later would make it differ from its backups.
    local status = start_run(id, schedule.workflow, schedule.version, schedule.input, 'attach', 1, 0, pairs_at, now,
      nil, {key = schedule.key, cause = schedule.salt or schedule.created_at})
    if string.sub(status, 1, 8) == 'unusable' then return false end
    if status == 'ok' then
      redis.call('HSET', TAG .. 'run:' .. id, 'schedule', name, 'occurrence', occurrence)
    end
  else
    local stream = stream_of_schedule(schedule)
    local deduplication = schedule.unique and 'unique' or schedule.debounce and 'debounce'
    local extra = deduplication and {deduplication, schedule[deduplication]} or {}
    local options = {}
    given['header.schedule'], given['header.occurrence'], given.priority = name, occurrence, schedule.priority
    for field, value in pairs(given) do options[#options + 1] = {field, value} end
    for _, option in ipairs(RECORD_OPTIONS) do options[#options + 1] = {option, schedule[option]} end
    for _, pair in ipairs(options) do
      if pair[2] then
        extra[#extra + 1] = pair[1]
        extra[#extra + 1] = pair[2]
      end
    end
    local status = deduplicate(stream, stream_kind(stream), schedule.task, id, schedule.input, '', extra, now, at)
    if string.sub(status, 1, 8) == 'unusable' then return false end
    id = deduplication and (string.match(status, '^unique (.+)$') or string.match(status, '^debounced (.+)$')) or id
  end
  schedule.last, schedule.last_at = id, at
  redis.call('HSET', TAG .. 'schedule:' .. name, 'last', id, 'last_at', at)
  redis.call('HINCRBY', TAG .. 'schedule:' .. name, 'fired', 1)
  event('schedule.fired', 'schedule', name, schedule.workflow and 'run' or 'task', id, 'at', at)
  return true
end

-- Cancels the schedule's task or run `old`, which `id` replaces. A run compensates its sagas before it ends.
local function cancel_occurrence(schedule, old, id, now)
  if schedule.workflow then
    cancel_run(old, id .. ', which takes its place', now)
  elseif has_one_caller(old) then
    cancel_task(old, id .. ', which takes its place', now)
  end
end
