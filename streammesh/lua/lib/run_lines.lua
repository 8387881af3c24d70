-- The lines of limits on runs. A bucket is a limit, or one key of it. Its line has the runs that hold a slot, and then
-- the waiting runs in arrival order. A slot is free if the run at the last allowed rank is not a holder, so there is
-- no counter that could leak.
-- The keys and commands are among those that the old ACL rules in users' servers allow: no ZRANK and no ZCARD.

local function limits_key(part) return TAG .. 'started:~limit:' .. part end

local function line_key(bucket) return limits_key('line:' .. bucket) end

local function limit_name_of(bucket) return string.match(bucket, '^[^:]*') end

-- The runs in all lines of a limit, for inspection. The score is the time of the last change, negative for a holder.
local function usage_key(bucket) return limits_key('usage:' .. limit_name_of(bucket)) end

-- Returns a limit's concurrency, or nil if it has none, and whether the limit is per key.
local function run_limit(name)
  local limit = soft('HMGET', TAG .. 'limit:' .. name, 'concurrency', 'each') or {}
  return finite(limit[1]), limit[2] == 'key'
end

local function next_arrival() return soft('HINCRBY', limits_key('state'), 'arrivals', '1') or 1 end

-- Returns 'holds', 'waits', or nil if the run is not in the line.
local function place_in_line(bucket, id)
  local arrival = tonumber(soft('ZSCORE', line_key(bucket), id) or '')
  return arrival and (arrival < 0 and 'holds' or 'waits')
end

local function first_waiting(bucket)
  return (soft('ZRANGE', line_key(bucket), '0', '+inf', 'BYSCORE', 'LIMIT', '0', '1') or {})[1]
end

local function has_free_slot(bucket)
  local size = run_limit(limit_name_of(bucket))
  if not size then return true end
  local last = size > 0 and soft('ZRANGE', line_key(bucket), text(size - 1), text(size - 1), 'WITHSCORES')
  return last and (not last[1] or tonumber(last[2]) > 0)
end

-- Makes a run the last holder, or the last waiting run. Holders have negative scores.
local function put_in_line(bucket, id, holds, now)
  if soft('ZADD', line_key(bucket), text(next_arrival() - (holds and 1e14 or 0)), id) == 1 then
    soft('ZADD', limits_key('lines'), '0', bucket)
  end
  soft('ZADD', usage_key(bucket), text(holds and -now or now), id .. ' ' .. bucket)
end

local function take_out_of_line(bucket, id)
  soft('ZREM', line_key(bucket), id)
  soft('ZREM', usage_key(bucket), id .. ' ' .. bucket)
  if redis.call('EXISTS', line_key(bucket)) == 0 then soft('ZREM', limits_key('lines'), bucket) end
end
