-- Commits items that continue their run with one small record and no effects, as a local step does. It stops at the
-- first other item, or at a run that needs more than an append. The script then continues after the items whose replies
-- are in `carried`.
-- When string.find(ARGV[3], ' 1 0 ', 1, true)
-- Stands alone
local TAG, try, ok = KEYS[1], redis.pcall, {'ok'}
carried = {}
for i = 3, #ARGV, 4 do
  local attempt, commit, seen, checked, id = string.match(ARGV[i], '^(%d+) (%S+) (%d+) (%d+) continue %d+ 1 0 (.*)')
  local value, record = ARGV[i + 2], ARGV[i + 3]
  -- `append_journal` stores a longer record elsewhere, and registers the holder of a large value.
  if not id or #record > 16384 or string.find(record, '$large', 1, true) then break end
  local key, journal, token = TAG .. 'run:' .. id, TAG .. 'journal:' .. id, attempt .. '.' .. commit
  local run = try('HMGET', key, 'state', 'agent', 'attempt', 'commit', 'wedged', 'deaths', 'reread', 'releasing',
    'held')
  if run[1] ~= 'running' or run[2] ~= ARGV[1] or run[3] ~= attempt or run[4] == token
    or run[5] or run[6] or run[7] or run[8] or run[9] then
    break
  end
  local last, suffixes = try('LRANGE', journal, seen - checked, '-1'), ''
  if not last[1] or #last ~= tonumber(checked) then break end
  for j = 1, #last do suffixes = suffixes .. string.sub(last[j], -40) end
  if suffixes ~= ARGV[i + 1] then break end
  redis.call('RPUSH', journal, record)
  if attempt ~= '1' then redis.call('HDEL', key, 'tries', 'misfits', 'wedged_at', 'tried') end
  if value == 'working' then
    redis.call('HSET', key, 'commit', token, 'committed_at', seen, 'working', attempt)
  else
    redis.call('HSET', key, 'commit', token, 'committed_at', seen)
    if value == 'waiting' then redis.call('HDEL', key, 'working') end
  end
  carried[#carried + 1] = ok
  if not ARGV[i + 4] then return carried end
end
