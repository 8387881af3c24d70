#!lua flags=allow-oom
-- Changes a limit at runtime. The change applies from the next task start.
-- Uses limits, buckets, limit_changes, task_endings
-- KEYS 1 prefix of the shard
-- ARGV 1 'set'     2 limit       3 who  4.. names and values: concurrency, rate, per (s), burst
--        'reset'   2 limit       3 who  (restores the values declared in code)
--        'close'   2 limit       3 key of the calling task, or ''  4 ms during which no task starts
--        'open'    2 limit       3 key, or ''  4 who  (ends the pause of 'close')
--        'spend'   2 limit       3 task ID  4 attempt  5 tokens actually used, which replace the task's cost
--        'skip'    2 limit       3 key  4 who  (unblocks a key that a dead task holds)
--        'weight'  2 capability  3 key  4 weight
--        'reopen'  (continues a change that returned 'more')
-- Returns 'ok' (after 'skip', followed by the dead tasks' IDs) | 'missing' (no such limit) | 'unfair' (the capability
--      does not use fair order) | 'more' (the limit has changed; call 'reopen' for the remaining keys) |
--      'unchanged' ('open' found no pause) | 'shared' ('open' got a key, but the limit is not per key)
-- Called by limits.limit_store.Limits._act, limits.limit_store.Limits.close
-- Called by limits.limit_store.Limits.spend, limits.limit_store.Limits.weigh
local action, name, now = ARGV[1], ARGV[2], clock()
if action == 'reopen' then return reopen_page(now) end
if action == 'weight' then
  if string.sub(gates_of(name) or '', 1, 4) ~= 'fair' then return 'unfair' end
  redis.call('HSET', TAG .. 'weights:' .. name, ARGV[3], ARGV[4])
  return 'ok'
end
local key = TAG .. 'limit:' .. name
if redis.call('EXISTS', key) == 0 then return 'missing' end
if action == 'close' then
  local limit, bucket = limit_of(name), bucket_of(name, {key = ARGV[3]})
  pause_bucket(limit, bucket, now + tonumber(ARGV[4]), now)
  event('limit.closed', 'limit', bucket, 'ms', ARGV[4], 'at', iso(now))
  return 'ok'
end
if action == 'open' then
  local limit, bucket = limit_of(name), bucket_of(name, {key = ARGV[3]})
  if ARGV[3] ~= '' and not limit.each then return 'shared' end
  if bucket_state(bucket).paused <= now then return 'unchanged' end
  bucket_state(bucket).paused = 0
  -- Like any pause, this one ends with one token.
  set_full_at(limit, bucket, now + (limit.burst - 1) * limit.gap, now)
  save_bucket(bucket, now)
  soft('ZREM', TAG .. 'due', 'limit ' .. bucket)
  open_bucket(bucket, now)
  event('limit.changed', 'limit', name, 'by', ARGV[4], 'msg', 'lifted the throttle of ' .. bucket, 'at', iso(now))
  return 'ok'
end
if action == 'skip' then
  local skipped = 'ok'
  for _, id in ipairs(redis.call('SMEMBERS', TAG .. 'slots:' .. name .. ':' .. ARGV[3])) do
    local task_key = TAG .. 'task:' .. id
    local record = redis.call('HMGET', task_key, 'state', 'slots', 'capability', 'waiters')
    if record[1] == 'dead' then
      left_running(id, {slots = record[2]}, true, now)
      redis.call('PEXPIRE', task_key, dead_retention({capability = record[3], waiters = record[4]}))
      event('limit.skipped', 'limit', name, 'key', ARGV[3], 'task', id, 'by', ARGV[4], 'at', iso(now))
      skipped = skipped .. ' ' .. id
    end
  end
  return skipped
end
if action == 'spend' then
  local task_key = TAG .. 'task:' .. ARGV[3]
  local record, report = fields(redis.call('HGETALL', task_key)), ARGV[4] .. ' ' .. ARGV[5]
  local limit, bucket = limit_of(name), bucket_of(name, record)
  -- A retry after a lost reply.
  if record['spent ' .. name] == report then return 'ok' end
  if record.state then redis.call('HSET', task_key, 'spent ' .. name, report) end
  local taken = string.find(' ' .. (record.slots or '') .. ' ', ' ' .. bucket .. ' ', 1, true) and cost_of(record) or 0
  take_tokens(limit, bucket, tonumber(ARGV[5]) - taken, now)
  open_bucket(bucket, now)
  return 'ok'
end
local before = limit_of(name)
if action == 'set' then
  redis.call('HSET', key, 'by', ARGV[3], 'at', iso(now), unpack(ARGV, 4))
else
  local concurrency, rate, per, burst = string.match(redis.call('HGET', key, 'declared') or ',,,',
    '^(.-),(.-),(.-),(.-)$')
  redis.call('HSET', key, 'concurrency', concurrency, 'rate', rate, 'per', per, 'burst', burst)
  redis.call('HDEL', key, 'by', 'at')
end
event('limit.changed', 'limit', name, 'by', ARGV[3], 'msg', action == 'set' and table.concat(ARGV, ' ', 4) or
  'reset to the declared values', 'at', iso(now))
limit_written(name, before, now)
return reopen_page(now)
