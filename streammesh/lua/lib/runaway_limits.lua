-- Everything that one message or task has caused is a flow; it has limits and a story.

-- A deadline in ms, of words that are ms since 1970 or '+ms' from now: the earliest of them, 0 for what was before
-- 1970.
local function earliest(words, now)
  local best
  for sign, digits in string.gmatch(words, '([+-]?)(%d+)') do
    local ms = sign == '-' and 0 or tonumber(digits) + (sign == '+' and now or 0)
    if not best or ms < best then best = ms end
  end
  return best and text(best) or words
end

-- The traceparent of a flow that brought none along, as record.trace_of makes it: four polynomial hashes of its id,
-- because not every interpreter that runs this has SHA-1.
local function trace_of(flow)
  local words = {}
  for i, m in ipairs({31, 131, 1313, 65599}) do
    local h = m
    for j = 1, #flow do h = (h * m + string.byte(flow, j)) % 4294967291 end
    words[i] = string.format('%08x', h)
  end
  return '00-' .. table.concat(words) .. '-' .. words[4] .. words[1] .. '-01'
end

-- One line in the story of the flow `correlation`: what was sent in it, and what became of that. Kept for an hour. It
-- is left by every message, so it says nothing twice: without an id it is of what began the flow, and what was heard
-- without a state was replied to.
local function record_in_flow(correlation, line)
  local key = TAG .. 'flow:' .. correlation
  if line.id == correlation then line.id = nil end
  if line.state == 'replied' then line.state = nil end
  if (soft('RPUSH', key, cjson.encode(line)) or 0) > 20000 then
    redis.call('RPOP', key)
    soft('HINCRBY', TAG .. 'corr:' .. correlation, 'untold', 1)
  end
  redis.call('PEXPIRE', key, 3600000)
end

-- Refuses `what` for having come to a boundary: counted each time, told in the events once for each flow and guard.
local function refuse_publish(guard, limit, f, what, now)
  soft('HINCRBY', TAG .. 'refused', guard, 1)
  local key = TAG .. 'corr:' .. f.correlation
  if soft('HSETNX', key, 'reached ' .. guard, '1') == 1 then
    redis.call('PEXPIRE', key, 3600000)
    event('boundary.reached', 'guard', guard, 'limit', limit, 'correlation', f.correlation, 'causation', f.causation
      or '',
      'what', what, 'source', f.source or f.by or '', 'path', f.via or '', 'at', iso(now))
  end
  return 'refused ' .. guard .. ' ' .. limit
end

-- Whether `what` ('message <type>' | 'task <capability>') with the fields `f` would go beyond a boundary of its flow.
-- `f.bounds` says 'hops count fan_out' (a fan-out of 0 is none). The message that begins a flow is not counted: most
-- are alone in theirs.
-- Returns nothing, or 'refused <guard> <limit>'.
local function check_flow(f, what, now)
  local hops, count, fan = string.match(f.bounds or '', '^(%d+) (%d+) (%d+)$')
  if not hops or not f.correlation then return end
  if (finite(f.hops) or 0) > tonumber(hops) then return refuse_publish('hops', hops, f, what, now) end
  if f.deadline and (tonumber(f.deadline) or now + 1) <= now then return refuse_publish('deadline', f.deadline, f, what,
    now) end
  if f.id == f.correlation and count ~= '0' then return end
  local key = TAG .. 'corr:' .. f.correlation
  local kind = string.match(what, '^%a+') .. 's'
  if (soft('HINCRBY', key, kind, 1) or 0) > tonumber(count) then return refuse_publish(kind, count, f, what, now) end
  if fan ~= '0' and f.causation and (soft('HINCRBY', key, 'fan ' .. f.causation, 1) or 0) > tonumber(fan) then
    return refuse_publish('fan_out', fan, f, what, now)
  end
  redis.call('PEXPIRE', key, 3600000)
end
