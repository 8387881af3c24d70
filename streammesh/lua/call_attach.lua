#!lua
-- Changes the hash that holds a gateway call's message history and push configurations. It expires with the record.
-- KEYS 1 prefix of the shard
-- ARGV 1 'task' or 'run'  2 call ID  3 operation  4 name  5 value  6 limit
--      message    appends the value to the history, once per name. The history keeps the last <limit> values.
--      bind       records the question (value) that a message (name) answers, unless it has one already
--      unbind     removes that record
--      configure  stores a push configuration, if the call has fewer than <limit> others
--      remove     removes a push configuration
--      lock       lets the task <value> send for a configuration, for <limit> ms
--      unlock     ends that lease
--      sent       records the digest of the last notification that a configuration received
--      key        stores a signing key (value) under a name, unless that name has one already
-- Returns 'ok' | 'bound <question>' | 'key <stored key>' | 'full' | 'busy' | 'missing'
-- Called by gateway.attachments.Attachments.change
local ttl = redis.call('PTTL', TAG .. ARGV[1] .. ':' .. ARGV[2])
if ttl == -2 then return 'missing' end
local key, operation, name, value = TAG .. 'attached:' .. ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local limit, reply = tonumber(ARGV[6]), 'ok'
if operation == 'message' then
  if redis.call('HSETNX', key, 'seen ' .. name, '') == 1 then
    local number = redis.call('HINCRBY', key, 'messages', 1)
    redis.call('HSET', key, 'message ' .. text(number), value)
    redis.call('HDEL', key, 'message ' .. text(number - limit))
  end
elseif operation == 'bind' then
  redis.call('HSETNX', key, 'answers ' .. name, value)
  reply = 'bound ' .. redis.call('HGET', key, 'answers ' .. name)
elseif operation == 'unbind' then
  redis.call('HDEL', key, 'answers ' .. name)
elseif operation == 'configure' then
  if redis.call('HEXISTS', key, 'push ' .. name) == 0 then
    if tonumber(redis.call('HGET', key, 'configurations') or '0') >= limit then return 'full' end
    redis.call('HINCRBY', key, 'configurations', 1)
  end
  redis.call('HSET', key, 'push ' .. name, value)
elseif operation == 'remove' then
  if redis.call('HDEL', key, 'push ' .. name) == 1 then redis.call('HINCRBY', key, 'configurations', -1) end
  redis.call('HDEL', key, 'sent ' .. name)
elseif operation == 'key' then
  redis.call('HSETNX', key, 'key ' .. name, value)
  reply = 'key ' .. redis.call('HGET', key, 'key ' .. name)
elseif operation == 'sent' then
  redis.call('HSET', key, 'sent ' .. name, value)
else
  local now = clock()
  local ends, holder = string.match(redis.call('HGET', key, 'lease ' .. name) or '', '^(%d+) (.*)$')
  if holder and holder ~= value and tonumber(ends) > now then return 'busy' end
  if operation == 'lock' then redis.call('HSET', key, 'lease ' .. name, text(now + limit) .. ' ' .. value)
  else redis.call('HDEL', key, 'lease ' .. name) end
end
-- While the call is open, `end_call` has yet to set the expiry.
if ttl >= 0 then redis.call('PEXPIRE', key, text(ttl)) end
return reply
