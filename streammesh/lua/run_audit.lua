#!lua flags=allow-oom
-- Looks at some runs, in turn, for what they wait for in vain: open commands with nothing behind them, wake-ups that
-- are gone. It ends these waits, or sets right what they wait for. Normally there is nothing: every script does all or
-- nothing.
-- Uses journal, tasks
-- KEYS 1 prefix of the shard
-- ARGV 1 about how many keys to look at  2 ms that must have passed since the last look of anybody  3 the most open
--      commands to look at  4.. ids of the live agents
-- Returns two for each thing that was mended: run id, what it was, in words
-- Called by runs.lost_waits.LostWaits.mend
local now = clock()
local at = iso(now)
local place = TAG .. 'sweep'
local known = redis.call('HMGET', place, 'audit', 'audited')
if known[2] and math.abs(now - (tonumber(known[2]) or 0)) < tonumber(ARGV[2]) then return {} end
if redis.call('EXISTS', TAG .. 'workflows') == 0 then return {} end
local left = tonumber(ARGV[3])
local live, out = {}, {}
for i = 4, #ARGV do live[ARGV[i]] = true end

local function mended(id, what)
  out[#out + 1] = id
  out[#out + 1] = what
  event('run.mended', 'run', id, 'msg', what, 'at', at)
end

local function gone(id, path, what)
  tell_run(id, path, outcome(path, 'dead', 'nothing is left of ' .. what ..
    ', for which it waited: it was deleted, or lost by the server', at), now)
  mended(id, 'nothing was left of ' .. what .. ', for which it waited at ' .. path)
end

-- The record of a task may be there without its entry, as after an XTRIM, or without its time. Tasks for one agent are
-- left to those who drain its inbox.
local function look_at_task(id, path, task)
  local key = TAG .. 'task:' .. task
  local got = redis.pcall('HMGET', key, 'state', 'entry', 'to', 'capability', 'priority', 'agent', 'due')
  if got.err then return end
  local state, entry = got[1], got[2] or ''
  if not state then
    gone(id, path, 'task ' .. task)
  elseif state == 'delayed' and not redis.call('ZSCORE', TAG .. 'due', 'task:' .. task) then
    redis.call('ZADD', TAG .. 'due', text(finite(got[7]) or now), 'task:' .. task)
    mended(id, 'the time of its task ' .. task .. ' was gone')
  elseif entry ~= '' and not got[3] and (state == 'queued' or state == 'running' and not live[got[6]]) then
    local entries = redis.pcall('XRANGE', lane_of({capability = got[4], priority = got[5]}), entry, entry)
    if not entries.err and not entries[1] then
      bury_task(task, fields(redis.call('HGETALL', key)), 'stream_unusable',
        'its entry is gone from its stream: it was deleted, or lost by the server', now)
      mended(id, 'the entry of its task ' .. task .. ' was gone')
    end
  end
end

-- Whether there is anything behind the command that is open at `path` of the run `id`.
local function look(id, path, target)
  local kind, rest = string.match(target, '^(%a+) ?(.*)$')
  if kind == 'ask' and not redis.call('ZSCORE', TAG .. 'asks', id .. ' ' .. path) then
    redis.call('ZADD', TAG .. 'asks', text(now), id .. ' ' .. path)
    mended(id, 'its question ' .. path .. ' was not listed')
  end
  if kind == 'timer' or kind == 'ask' and string.sub(rest, 1, 2) ~= '0 ' then
    local due = string.match(rest, '^%d+')
    local member = 'run ' .. id .. ' ' .. path
    if not redis.call('ZSCORE', TAG .. 'due', member) then
      redis.call('ZADD', TAG .. 'due', due or text(now), member)
      mended(id, 'its timer ' .. path .. ' was gone')
    end
  elseif kind == 'task' then
    look_at_task(id, path, rest)
  elseif kind == 'child' then
    local child = string.match(rest, '^%S+') or ''
    local state = redis.pcall('HGET', TAG .. 'run:' .. child, 'state')
    if not state then gone(id, path, 'run ' .. child) end
  elseif kind == 'vote' or kind == 'auction' then
    if redis.call('EXISTS', TAG .. kind .. ':' .. rest) == 0 then gone(id, path, kind .. ' ' .. rest) end
  end
end

local got = redis.call('SCAN', known[1] or '0', 'MATCH', TAG .. 'run:*', 'COUNT', ARGV[1])
for _, key in ipairs(got[2]) do
  local id = string.sub(key, #TAG + 5)
  local r = redis.pcall('HMGET', key, 'state', 'entry', 'agent', 'capability', 'version')
  if not r.err and r[1] == 'parked' and left > 0 then
    local open = redis.call('HSCAN', key, '0', 'MATCH', 'open *', 'COUNT', text(left))[2]
    for i = 1, #open, 2 do
      left = left - 1
      look(id, string.sub(open[i], 6), open[i + 1])
    end
  elseif not r.err and r[2] and r[4] and (r[1] == 'queued' or r[1] == 'running' and not live[r[3]]) then
    local entries = redis.pcall('XRANGE', runs_of(r[4], r[5]), r[2], r[2])
    if not entries.err and not entries[1] then
      wake(id, r[4], r[5], now)
      mended(id, 'its wake-up was gone')
    end
  end
end
redis.call('HSET', place, 'audit', got[1], 'audited', text(now))
return out
