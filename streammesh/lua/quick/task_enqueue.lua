-- Enqueues a single new task into an existing stream, if it has no limits and no options other than a waiting client.
-- Otherwise changes nothing.
-- When ARGV[1] == '1' and ARGV[6] == '' and (ARGV[7] == '0' or ARGV[7] == '1' and ARGV[8] == 'waiters')
-- Uses large_values
local capability, id, payload = ARGV[3], ARGV[4], ARGV[5]
local key = TAG .. 'task:' .. id
if try('EXISTS', key) == 0 and try('HEXISTS', TAG .. 'gated', capability) == 0 then
  local at = iso(clock())
  local entry = try('XADD', KEYS[tonumber(ARGV[2])], 'NOMKSTREAM', '*', 'id', id, 'payload', payload, 'attempt', '1',
    'at', at)
  if type(entry) == 'string' then
    redis.call('HSET', key, 'state', 'queued', 'capability', capability, 'payload', payload, 'enqueued_at', at,
      'entry', entry, unpack(ARGV, 8, ARGV[7] == '0' and 7 or 9))
    hold_value('task', id, payload)
    local client = ARGV[ARGV[7] == '0' and 8 or 10]
    return {'ok', client and reply_position(TAG .. 'replies:' .. client)}
  end
end
