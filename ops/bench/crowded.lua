-- Fills a mesh in bulk, with the keys that the real scripts would write.
-- KEYS 1 key prefix of the mesh
-- ARGV 1 tasks | runs | letters  2 first number  3 last number  4 the time in ISO 8601
--      5 number of capabilities
local TAG, kind, at = KEYS[1], ARGV[1], ARGV[4]
local names = tonumber(ARGV[5])

local function group(key)
  if redis.call('EXISTS', key) == 0 then redis.call('XGROUP', 'CREATE', key, 'agents', '0', 'MKSTREAM') end
end

for n = tonumber(ARGV[2]), tonumber(ARGV[3]) do
  local name = 'c' .. n % names
  if kind == 'tasks' then
    local id, stream = 't' .. n, TAG .. 'tasks:' .. name
    if n < names then
      group(stream)
      redis.call('SADD', TAG .. 'caps', name)
    end
    local entry = redis.call('XADD', stream, '*', 'id', id, 'payload', '{"n":1}', 'attempt', '1', 'at', at)
    redis.call('HSET', TAG .. 'task:' .. id, 'state', 'queued', 'capability', name, 'payload', '{"n":1}', 'enqueued_at',
      at, 'entry', entry)
  elseif kind == 'runs' then
    local id, state = 'r' .. n, n % 5 == 0 and 'succeeded' or 'parked'
    if n < names then
      group(TAG .. 'runs:' .. name)
      redis.call('SADD', TAG .. 'workflows', name)
    end
    redis.call('HSET', TAG .. 'run:' .. id, 'state', state, 'capability', name, 'version', '1', 'started_at', at,
      'waits', '["go"]', 'attempt', '1')
    redis.call('RPUSH', TAG .. 'journal:' .. id, '{"what":"start","life":"t1","workflow":"' .. name ..
      '","version":1,"input":{},"at":"' .. at .. '"}')
    redis.call('HINCRBY', TAG .. 'tally:' .. name, state, 1)
    redis.call('RPUSH', TAG .. 'started:' .. name, id)
    redis.call('LTRIM', TAG .. 'started:' .. name, -10000, -1)
    redis.call('ZADD', TAG .. 'started:~' .. (state == 'parked' and 'open' or state) .. ':' .. name, 0, at .. ' ' .. id)
    redis.call('ZADD', TAG .. 'started:~run:ids', 0, id .. ' ' .. at .. ' ' .. name)
    redis.call('HSET', TAG .. 'tally:' .. name, 'indexed_starts', redis.call('LLEN', TAG .. 'started:' .. name),
      'indexed_first', redis.call('LINDEX', TAG .. 'started:' .. name, 0))
    if state ~= 'parked' then redis.call('HINCRBY', TAG .. 'tally:' .. name, 'indexed_ends', 1) end
  else
    local id = 'd' .. n
    local letter = redis.call('XADD', TAG .. 'dead:' .. name, '*', 'id', id, 'payload', '{"n":1}', 'reason', 'attempts',
      'error', 'ValueError: order ' .. n .. ' is too large for shop ' .. n % 7, 'attempts', '4', 'agent', 'ann.1',
      'at', at)
    redis.call('ZADD', TAG .. 'letters', string.match(letter, '%d+'), name)
    redis.call('HSET', TAG .. 'task:' .. id, 'state', 'dead', 'capability', name, 'payload', '{"n":1}', 'enqueued_at',
      at, 'finished_at', at, 'letter', letter, 'error', 'ValueError: order ' .. n .. ' is too large')
    redis.call('RPUSH', TAG .. 'ended:dead:' .. name, id)
    redis.call('LTRIM', TAG .. 'ended:dead:' .. name, -400, -1)
  end
end
