#!lua flags=allow-oom
-- Converts a batch of keys from layout 1 to layout 2. Converting a key again changes nothing. No key is overwritten.
-- KEYS 1 the meta key of the mesh
-- ARGV 1 the phase, then four words for each key (see layout1.Move): source, home and target prefix, name
-- Returns {how many of the keys were handled (0 if the phase is over), keys whose new name was taken …}
if redis.call('HGET', KEYS[1], 'migration') ~= ARGV[1] then return {0} end

local reply = {0}
-- The prefixes of the current key. When records are converted, their streams and timers are under `home` already.
local source, home, target
-- List items that this call may still rewrite. Long lists end a batch early, so that Redis is never blocked for long.
local budget = 5000
local ENDED = {succeeded = true, failed = true, cancelled = true, expired = true, dead = true}

local function type_of(key) return redis.call('TYPE', key).ok end

local function fields(flat)
  local found = {}
  for i = 1, #flat, 2 do found[flat[i]] = flat[i + 1] end
  return found
end

local function is_record(key) return type_of(key) == 'hash' and redis.call('HEXISTS', key, 'state') == 1 end

-- Renames a key, which keeps its TTL and consumer groups. Returns whether the key is at `to` now.
local function rename(from, to)
  if redis.call('EXISTS', from) == 0 then return false end
  if from == to or redis.call('RENAMENX', from, to) == 1 then return true end
  reply[#reply + 1] = from
  return false
end

-- Layout 1 put the word after the ID, as in `vote:<id>:ballots`. A record can have such a name too, and stays.
local function rename_part(from, to)
  return not is_record(source .. from) and rename(source .. from, target .. to)
end

-- Moves a member of the sorted set `name` along with its record.
local function move_member(name, old, new)
  new = new or old
  if home == target and old == new then return end
  local score = redis.call('ZSCORE', home .. name, old)
  if not score then return end
  redis.call('ZREM', home .. name, old)
  redis.call('ZADD', target .. name, score, new)
end

-- The fields of a stream entry as a flat list, or nil.
local function read_entry(stream, entry)
  if not entry or entry == '' or type_of(stream) ~= 'stream' then return nil end
  local found = redis.call('XRANGE', stream, entry, entry)[1]
  return found and found[2]
end

-- Moves an entry to the end of the stream `to`, with `id` as its field id. Returns its new entry ID.
local function move_entry(from, entry, flat, to, id)
  local words = {'id', id}
  for i = 1, #flat, 2 do
    if flat[i] ~= 'id' then words[#words + 1], words[#words + 2] = flat[i], flat[i + 1] end
  end
  local added = redis.call('XADD', to, '*', unpack(words))
  redis.call('XACK', from, 'agents', entry)
  redis.call('XDEL', from, entry)
  return added
end

local function requeue(key, from, entry, flat, to, id)
  if redis.call('EXISTS', to) == 0 then redis.call('XGROUP', 'CREATE', to, 'agents', '0', 'MKSTREAM') end
  redis.call('HSET', key, 'state', 'queued', 'entry', move_entry(from, entry, flat, to, id))
end

local function index_dead_letters(prefix, capability)
  local stream = prefix .. 'dead:' .. capability
  local last = type_of(stream) == 'stream' and redis.call('XREVRANGE', stream, '+', '-', 'COUNT', 1)[1]
  if last then redis.call('ZADD', prefix .. 'letters', string.match(last[1], '%d+'), capability) end
end

-- Layout 2 lists recent tasks and runs in order of time, but SCAN finds them in any order. A temporary sorted set
-- collects the newest `most`, and the last phase turns it into the list.
local function collect(list, time, id, most)
  local key = target .. 'migration:' .. list
  redis.call('ZADD', key, 0, (time or '') .. ' ' .. id)
  redis.call('ZREMRANGEBYRANK', key, 0, -most - 1)
end

local function write_list(name)
  local members = redis.call('ZRANGE', target .. name, 0, -1)
  local list = target .. string.match(name, '^migration:(.*)$')
  for _, member in ipairs(members) do redis.call('RPUSH', list, string.match(member, '^%S* (.*)$')) end
  redis.call('DEL', target .. name)
  budget = budget - #members
end

-- Trace lines: {what='task', name=x} becomes {task=x}, and {what='heard', by=x} becomes {heard=x}.
local function convert_flow(key)
  local lines = type_of(key) == 'list' and redis.call('LRANGE', key, 0, -1) or {}
  for _, text in ipairs(lines) do
    local readable, line = pcall(cjson.decode, text)
    if readable and type(line) == 'table' and type(line.what) == 'string' then
      local field = line.what == 'heard' and 'by' or 'name'
      line[line.what] = line[field] or ''
      line.what, line[field] = nil, nil
      text = cjson.encode(line)
    end
    redis.call('RPUSH', key, text)
  end
  if #lines > 0 then redis.call('LTRIM', key, #lines, -1) end
  budget = budget - #lines
end

local function convert_shared(name)
  if name == 'sweep' or string.find(name, '^cap:[^:]+:agents$') then
    -- Both describe agents that have stopped.
    return redis.call('DEL', source .. name)
  end
  if not rename(source .. name, target .. name) then return end
  local word, rest = string.match(name, '^(%a+):(.+)$')
  if word == 'dead' then index_dead_letters(target, rest) end
  if word == 'flow' then convert_flow(target .. name) end
end

local CONVERT = {}

function CONVERT.task(old)
  local key = source .. 'task:' .. old
  local task = type_of(key) == 'hash' and fields(redis.call('HGETALL', key)) or {}
  local auctioned = string.find(' ' .. (task.waiters or '') .. ' ', ' auction ', 1, true)
  local id = auctioned and string.gsub(old, ':work$', '/work') or old
  if not rename(key, target .. 'task:' .. id) or not task.state or not task.capability then return end
  key = target .. 'task:' .. id
  redis.call('SADD', target .. 'caps', task.capability)

  if ENDED[task.state] then
    collect('ended:' .. task.state .. ':' .. task.capability, task.finished_at, id, 400)
    local dead = 'dead:' .. task.capability
    local letter = (id ~= old or home ~= target) and read_entry(home .. dead, task.letter)
    if letter then
      redis.call('HSET', key, 'letter', move_entry(home .. dead, task.letter, letter, target .. dead, id))
      index_dead_letters(target, task.capability)
    end
    return
  end

  if string.find(task.deadline or '', '^%d+$') then
    redis.call('ZADD', target .. 'due', task.deadline, 'deadline ' .. id)
  end
  -- The agent that the task was addressed to has stopped, and agent IDs are never reused.
  redis.call('HDEL', key, 'to', 'chosen')
  if task.state == 'delayed' then return move_member('due', 'task:' .. old, 'task:' .. id) end

  local queue = 'tasks:' .. task.capability .. (task.priority and ':' .. task.priority or '')
  local stream = home .. (task.to and 'inbox:' .. task.to or queue)
  local entry = read_entry(stream, task.entry)
  -- An entry from a raw XADD has no ID, and layout 2 would derive a different one.
  if entry and (stream ~= target .. queue or fields(entry).id ~= id) then
    requeue(key, stream, task.entry, entry, target .. queue, id)
  end
end

local function index_run(id, run, workflow)
  redis.call('SADD', target .. 'workflows', workflow)
  collect('started:' .. workflow, run.started_at, id, 10000)
  if run.state ~= 'queued' and run.state ~= 'running' then
    redis.call('HINCRBY', target .. 'tally:' .. workflow, run.state, 1)
  end
  if run.state == 'paused' or run.state == 'stuck' then
    redis.call('ZADD', target .. 'halted-runs', redis.call('TIME')[1] .. '000', id)
  end
  if run.state == 'failed' then collect('failed-runs', run.finished_at, id, 2000) end
end

function CONVERT.run(id)
  if not is_record(source .. 'run:' .. id) then
    id = string.match(id, '^(.+):journal$') or string.match(id, '^(.+):large$') or id
  end
  local key = target .. 'run:' .. id
  local found = is_record(source .. 'run:' .. id)
  if found and not rename(source .. 'run:' .. id, key) then return end
  rename_part('run:' .. id .. ':large', 'large:' .. id)
  -- The journal is renamed only once, so the run is counted only once.
  if not rename_part('run:' .. id .. ':journal', 'journal:' .. id) or not found then return end

  local run = fields(redis.call('HGETALL', key))
  local workflow = (run.capability or '') .. ((run.version or '1') ~= '1' and '@' .. run.version or '')
  index_run(id, run, workflow)
  -- Layout 1 runs have no life. Without this field, a child looks like the child of an earlier run with the same ID.
  if run.parent then redis.call('HSET', key, 'life', '') end
  for name in pairs(run) do
    local path = string.match(name, '^open (.+)$')
    if path then move_member('due', 'run ' .. id .. ' ' .. path) end
  end
  local queue = 'runs:' .. workflow
  local entry = (run.state == 'queued' or run.state == 'running') and read_entry(home .. queue, run.entry)
  if entry and (home ~= target or fields(entry).id ~= id) then
    requeue(key, home .. queue, run.entry, entry, target .. queue, id)
  end
end

-- Converts a vote or an auction, or one of its `parts` (old suffix -> new word). Returns the key of a converted record.
local function convert_decision(kind, id, parts)
  local name = kind .. ':' .. id
  local owner, suffix = string.match(id, '^(.+):(%a+)$')
  if parts[suffix or ''] and not is_record(source .. name) then
    rename(source .. name, target .. parts[suffix] .. ':' .. owner)
  elseif rename(source .. name, target .. name) and is_record(target .. name) then
    move_member('due', kind .. ' ' .. id)
    move_member(kind .. 's', id)
    return target .. name
  end
end

function CONVERT.vote(id) convert_decision('vote', id, {ballots = 'ballots', audit = 'vote-audit'}) end

function CONVERT.auction(id)
  local key = convert_decision('auction', id, {bids = 'bids', audit = 'auction-audit'})
  if key and redis.call('HGET', key, 'state') == 'working' then
    -- The winner has stopped, so CONVERT.task puts the work in the capability's queue.
    redis.call('HSET', key, 'state', 'queued', 'winner', '', 'reason', 'migrated')
  end
end

function CONVERT.schedule(name)
  if rename(source .. 'schedule:' .. name, target .. 'schedule:' .. name) and home ~= target then
    move_member('due', 'schedule ' .. name)
    redis.call('SMOVE', home .. 'schedules', target .. 'schedules', name)
  end
end

for i = 2, #ARGV, 4 do
  if budget <= 0 then break end
  source, home, target = ARGV[i], ARGV[i + 1], ARGV[i + 2]
  local name = ARGV[i + 3]
  if ARGV[1] == 'queues' then
    convert_shared(name)
  elseif ARGV[1] == 'lists' then
    write_list(name)
  else
    local word, id = string.match(name, '^(%a+):?(.*)$')
    CONVERT[word](id)
  end
  reply[1] = reply[1] + 1
end
return reply
