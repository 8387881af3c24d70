#!lua flags=allow-oom
-- Records the winner's answer to an award. On confirm, the work becomes a running task in the winner's inbox. On
-- decline, the next best bidder gets the award.
-- Uses streams, limits, tasks, auction_endings, enqueue, auctions, task_identity, inheritance
-- KEYS 1 prefix of the shard
-- ARGV 1 auction ID  2 agent  3 award number  4 'confirm' | 'decline'
-- Returns {'ok', entry, task ID, attempt, failures, entry fields, task identity} | {'declined'} | {'stale'} (the agent
--      does not hold this award)
-- Called by auctions.auctions.Auctions.confirm
local id, agent = ARGV[1], ARGV[2]
local now = clock()
local key, work = TAG .. 'auction:' .. id, ARGV[1] .. '/work'
local auction = fields(redis.call('HGETALL', key))
if auction.winner ~= agent or auction.award ~= ARGV[3] then return {'stale'} end
local task_key = TAG .. 'task:' .. work
local task = fields(redis.call('HGETALL', task_key))
redis.call('HLEN', TAG .. 'bids:' .. id)
local stream = TAG .. 'inbox:' .. agent

local function confirmation(entry, attempt, failures)
  local got = redis.call('XRANGE', stream, entry, entry)
  local stored = redis.call('HMGET', task_key, 'identity', 'enqueued_at')
  local flat = got[1] and with_fields(got[1][2], {['~unset'] = auction['~unset']}) or {}
  return {'ok', entry, work, tonumber(attempt), tonumber(failures) or 0, flat,
    task_identity(work, stored[1], stored[2])}
end

if auction.state == 'working' and task.state == 'running' and task.agent == agent and auction.begun == task.attempt then
  -- A retry after a lost reply.
  return confirmation(task.entry, task.attempt, task.failures)
end
if auction.state ~= 'awarded' then return {'stale'} end
if ARGV[4] == 'decline' then
  audit_auction(id, 'declined', now, 'bidder', agent)
  award_next(id, auction, now)
  return {'declined'}
end
if task.state and task.state ~= 'delayed' then
  -- The task has already fallen back to the capability's queue.
  redis.call('HSET', key, 'state', 'queued', 'winner', '')
  return {'stale'}
end
if gates_of(auction.capability) then
  -- Tasks with limits must go through the wait queue, so they cannot go to a specific agent.
  auction.fallback = 'queue'
  fall_back(id, auction, 'limits', now)
  return {'stale'}
end
local kind = stream_kind(stream)
if not kind then
  award_next(id, auction, now)
  return {'declined'}
end
local at = iso(now)
if task.state then
  soft('ZREM', TAG .. 'due', 'task:' .. work)
  redis.call('HDEL', task_key, 'due', 'delay')
  redis.call('HSET', task_key, 'to', agent)
  task.to = agent
  if not requeue_task(work, task, now) then return {'declined'} end
else
  local extra = {'to', agent, unpack(work_fields(id, auction))}
  if enqueue(stream, kind, auction.capability, work, auction.payload, '', extra, now, at) ~= 'ok' then
    award_next(id, auction, now)
    return {'declined'}
  end
  if auction.identity then redis.call('HSET', task_key, 'identity', auction.identity) end
end
local attempt = (tonumber(task.attempt) or 0) + 1
redis.call('HSET', task_key, 'state', 'running', 'agent', agent, 'attempt', attempt, 'started_at', at)
redis.call('HSET', key, 'state', 'working', 'confirmed_at', at, 'begun', attempt)
soft('ZREM', TAG .. 'due', 'auction ' .. id)
audit_auction(id, 'confirmed', now, 'bidder', agent, 'attempt', attempt)
event('auction.confirmed', 'auction', id, 'capability', auction.capability, 'agent', agent, 'task', work, 'correlation',
  auction.correlation, 'causation', id, 'at', at)
notify_losers(id, agent, 'lost', now)
return confirmation(redis.call('HGET', task_key, 'entry'), attempt, task.failures)
