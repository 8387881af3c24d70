#!lua flags=allow-oom
-- Changes a limit while agents are at work: the next start obeys it.
-- Uses limits, buckets, limit_changes
-- KEYS 1 prefix of the shard
-- ARGV 1 'set'     2 limit       3 who  4.. names and values: concurrency, rate, per (s), burst
--        'reset'   2 limit       3 who  (what the code says counts again)
--        'close'   2 limit       3 key of the task that says so ('' for none)  4 ms for which nothing begins
--        'spend'   2 limit       3 id of a task  4 its attempt  5 the tokens that this has used, in place of its cost
--        'skip'    2 limit       3 key  4 who  (a dead task holds it up no longer)
--        'weight'  2 capability  3 key  4 weight
--        'reopen'  (continues a change that returned 'more')
-- Returns 'ok', and after 'skip' the ids of the dead | 'missing' (there is no such limit) | 'unfair' (keys of that
--         capability do not share turns) | 'more' (the limit has changed; call 'reopen' for the remaining keys)
-- Called by limits.limit_store.Limits._act, limits.limit_store.Limits.close
-- Called by limits.limit_store.Limits.spend, limits.limit_store.Limits.weigh
local verb, name, now = ARGV[1], ARGV[2], clock()
if verb == 'reopen' then return reopen_page(now) end
if verb == 'weight' then
  if string.sub(gates_of(name) or '', 1, 4) ~= 'fair' then return 'unfair' end
  redis.call('HSET', TAG .. 'weights:' .. name, ARGV[3], ARGV[4])
  return 'ok'
end
local key = TAG .. 'limit:' .. name
if redis.call('EXISTS', key) == 0 then return 'missing' end
if verb == 'close' then
  local l, bucket = limit_of(name), bucket_of(name, {key = ARGV[3]})
  pause_bucket(l, bucket, now + tonumber(ARGV[4]), now)
  event('limit.closed', 'limit', bucket, 'ms', ARGV[4], 'at', iso(now))
  return 'ok'
end
if verb == 'skip' then
  local skipped = 'ok'
  for _, id in ipairs(redis.call('SMEMBERS', TAG .. 'slots:' .. name .. ':' .. ARGV[3])) do
    local task = TAG .. 'task:' .. id
    local r = redis.call('HMGET', task, 'state', 'slots')
    if r[1] == 'dead' then
      left_running(id, {slots = r[2]}, true, now)
      redis.call('PEXPIRE', task, 604800000)
      event('limit.skipped', 'limit', name, 'key', ARGV[3], 'task', id, 'by', ARGV[4], 'at', iso(now))
      skipped = skipped .. ' ' .. id
    end
  end
  return skipped
end
if verb == 'spend' then
  local task = TAG .. 'task:' .. ARGV[3]
  local r, said = fields(redis.call('HGETALL', task)), ARGV[4] .. ' ' .. ARGV[5]
  local l, bucket = limit_of(name), bucket_of(name, r)
  -- The reply was lost, and it comes again.
  if r['spent ' .. name] == said then return 'ok' end
  if r.state then redis.call('HSET', task, 'spent ' .. name, said) end
  local taken = string.find(' ' .. (r.slots or '') .. ' ', ' ' .. bucket .. ' ', 1, true) and cost_of(r) or 0
  take_tokens(l, bucket, tonumber(ARGV[5]) - taken, now)
  open_bucket(bucket, now)
  return 'ok'
end
local before = limit_of(name)
if verb == 'set' then
  redis.call('HSET', key, 'by', ARGV[3], 'at', iso(now), unpack(ARGV, 4))
else
  local c, rate, per, burst = string.match(redis.call('HGET', key, 'declared') or ',,,', '^(.-),(.-),(.-),(.-)$')
  redis.call('HSET', key, 'concurrency', c, 'rate', rate, 'per', per, 'burst', burst)
  redis.call('HDEL', key, 'by', 'at')
end
event('limit.changed', 'limit', name, 'by', ARGV[3], 'msg', verb == 'set' and table.concat(ARGV, ' ', 4) or
  'as in the code', 'at', iso(now))
limit_written(name, before, now)
return reopen_page(now)
