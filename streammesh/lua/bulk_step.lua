#!lua flags=allow-oom
-- Processes the next items of a bulk operation. Each item is processed once, even with several callers.
-- Uses tasks, task_rerun, pruning
-- KEYS 1 prefix of the shard
-- ARGV 1 operation ID  2 shard number  3 maximum number of items  4 ms without a step after which an agent takes over
-- Returns {'running' | 'done' | 'stopped' | 'missing', item, status, item, status...}. A status comes from task_retry,
--      task_cancel or letter_remove.
-- Called by tasks.bulk_acts.BulkActs._step
local id, now = ARGV[1], clock()
local key, list, member = TAG .. 'bulk:' .. id, TAG .. 'chosen:' .. id, 'bulk ' .. ARGV[1] .. '/' .. ARGV[2]
local operation = fields(redis.call('HGETALL', key))
if operation.state ~= 'running' then
  soft('ZREM', TAG .. 'due', member)
  return {operation.state or 'missing'}
end
local reply, done, refused = {'running'}, 0, 0
for _ = 1, tonumber(ARGV[3]) do
  local item = redis.call('LPOP', list)
  if not item then break end
  local capability, letter, task = string.match(item, '^(%S+) (%S+) (.*)$')
  local status
  if operation.verb == 'replay' then
    -- The token becomes a part of a proxy's ID.
    status = retry_task(task, capability, letter, string.sub(redis.sha1hex(id .. letter), 1, 16), now)
  elseif operation.verb == 'remove' then
    status = remove_letter(capability, letter, task, operation.records, now)
  else
    status = cancel_task(item, operation.by, now)
  end
  local applied = string.sub(status, 1, 2) == 'ok' or string.sub(status, 1, 7) == 'running'
  if applied then done = done + 1 else refused = refused + 1 end
  reply[#reply + 1] = item
  reply[#reply + 1] = status
end
redis.call('HINCRBY', key, 'done', done)
redis.call('HINCRBY', key, 'refused', refused)
if redis.call('EXISTS', list) == 1 then
  soft('ZADD', TAG .. 'due', text(now + tonumber(ARGV[4])), member)
else
  reply[1] = 'done'
  redis.call('HSET', key, 'state', 'done', 'finished_at', iso(now))
  redis.call('PEXPIRE', key, 604800000)
  soft('ZREM', TAG .. 'due', member)
  event('bulk.ended', 'bulk', id, 'state', 'done', 'at', iso(now))
end
return reply
