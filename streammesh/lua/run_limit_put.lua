#!lua flags=allow-oom
-- Stores which limits each workflow has, and applies changed limits to the runs of one shard.
-- Uses run_lines, run_line_checks
-- KEYS 1 prefix of the shard
-- ARGV 1 'copy' unless this is the first shard, which has the limits themselves, else ''
--      2 number of limits, then three values per limit: name, concurrency, each ('key' or '')
--      then two values per workflow: its name with its version, and its limit names in the order of joining (or '')
-- Returns 'ok' | 'more' (call again without limits and workflows, for the remaining runs)
-- Called by limits.run_limits.RunLimits._put
local type_error = check_types('started:~limit:workflows', 'hash', 'started:~limit:backlog', 'hash')
if type_error then return type_error end
local workflows_at = 3 + 3 * tonumber(ARGV[2])
for i = 3, workflows_at - 1, 3 do
  local key, concurrency, each = TAG .. 'limit:' .. ARGV[i], ARGV[i + 1], ARGV[i + 2]
  if redis.call('HGET', key, 'applied') ~= concurrency .. ',' .. each then
    redis.call('HSET', key, 'applied', concurrency .. ',' .. each)
    if ARGV[1] == 'copy' then redis.call('HSET', key, 'concurrency', concurrency, 'each', each) end
    start_review()
  end
end
for i = workflows_at, #ARGV, 2 do
  local workflow, names = ARGV[i], ARGV[i + 1]
  local before = redis.call('HGET', limits_key('workflows'), workflow) or ''
  if names ~= before then
    if names == '' then
      redis.call('HDEL', limits_key('workflows'), workflow)
    else
      redis.call('HSET', limits_key('workflows'), workflow, names)
    end
    if before == '' then redis.call('HSET', limits_key('backlog'), workflow, '0-0') else start_review() end
  end
end
return apply_limit_changes(clock()) and 'more' or 'ok'
