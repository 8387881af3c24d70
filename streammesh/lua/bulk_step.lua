#!lua
-- Acts on the next things that somebody has chosen together: on each once, whoever calls this, and however often.
-- Uses tasks, task_rerun
-- KEYS 1 prefix of the shard
-- ARGV 1 id of the act  2 number of the shard  3 how many things, at most  4 ms until an agent takes it over, unless
--      somebody does a step before
-- Returns {state ('running' while there are more, 'done', 'stopped', 'missing'), thing, outcome, thing, outcome …}; an
--      outcome is that of task_retry or task_cancel; 'ok' or 'missing' for a removed letter
-- Called by tasks.bulk_acts.BulkActs._step
local id, now = ARGV[1], clock()
local key, list, member = TAG .. 'bulk:' .. id, TAG .. 'chosen:' .. id, 'bulk ' .. ARGV[1] .. '/' .. ARGV[2]
local act = fields(redis.call('HGETALL', key))
if act.state ~= 'running' then
  soft('ZREM', TAG .. 'due', member)
  return {act.state or 'missing'}
end
local out, done, refused = {'running'}, 0, 0
for _ = 1, tonumber(ARGV[3]) do
  local thing = redis.call('LPOP', list)
  if not thing then break end
  local capability, letter, task = string.match(thing, '^(%S+) (%S+) (.*)$')
  local word
  if act.verb == 'replay' then
    word = retry_task(task, capability, letter, id .. ' ' .. letter, now)
  elseif act.verb == 'remove' then
    word = soft('XDEL', TAG .. 'dead:' .. capability, letter) == 1 and 'ok' or 'missing'
  else
    word = cancel_task(thing, act.by, '3600000', now)
  end
  local obeyed = string.sub(word, 1, 2) == 'ok' or string.sub(word, 1, 7) == 'running'
  if obeyed then done = done + 1 else refused = refused + 1 end
  out[#out + 1] = thing
  out[#out + 1] = word
end
redis.call('HINCRBY', key, 'done', done)
redis.call('HINCRBY', key, 'refused', refused)
if redis.call('EXISTS', list) == 1 then
  soft('ZADD', TAG .. 'due', text(now + tonumber(ARGV[4])), member)
else
  out[1] = 'done'
  redis.call('HSET', key, 'state', 'done', 'finished_at', iso(now))
  redis.call('PEXPIRE', key, 604800000)
  soft('ZREM', TAG .. 'due', member)
  event('bulk.ended', 'bulk', id, 'state', 'done', 'at', iso(now))
end
return out
