#!lua flags=allow-oom
-- Stores a request for the relays of an SQL outbox, lists the open requests, or replaces one with its answer.
-- KEYS 1 prefix of the first shard  2 the outbox's hash of requests  3 the answer, unless listing
-- ARGV 1 ask | list | answer  2 request ID  3 the request or the answer (JSON)
-- Returns 'ok', or for `list` the ID, the age in ms and the JSON of each request
-- Called by inspection.outbox_requests._run and inspection.outbox_requests.open_requests
if ARGV[1] == 'list' then
  local stored, found = redis.call('HGETALL', KEYS[2]), {}
  for i = 1, #stored, 2 do
    local at, request = string.match(stored[i + 1], '^(%d+) (.*)$')
    if at then found[#found + 1] = {stored[i], math.max(0, clock() - tonumber(at)), request} end
  end
  return found
end
if ARGV[1] == 'ask' then
  if redis.call('EXISTS', KEYS[3]) == 0 then redis.call('HSETNX', KEYS[2], ARGV[2], text(clock()) .. ' ' .. ARGV[3]) end
elseif redis.call('HDEL', KEYS[2], ARGV[2]) == 1 then
  redis.call('SET', KEYS[3], ARGV[3], 'EX', '60')
end
return 'ok'
