-- Limits and traces of flows. A flow is everything that one message or task has caused.
-- Uses inheritance

-- Returns the earliest of the space-separated `deadlines`, in epoch ms. Each is epoch ms or '+ms' from now. A time
-- before 1970 counts as 0.
local function earliest(deadlines, now)
  local best
  for sign, digits in string.gmatch(deadlines, '([+-]?)(%d+)') do
    local ms = sign == '-' and 0 or tonumber(digits) + (sign == '+' and now or 0)
    if not best or ms < best then best = ms end
  end
  return best and text(best) or deadlines
end

-- Derives a traceparent from a flow ID, and must match record.trace_of. It uses four polynomial hashes, because not
-- every interpreter has SHA-1.
local function trace_of(flow)
  local hashes = {}
  for i, m in ipairs({31, 131, 1313, 65599}) do
    local h = m
    for j = 1, #flow do h = (h * m + string.byte(flow, j)) % 4294967291 end
    hashes[i] = string.format('%08x', h)
  end
  return '00-' .. table.concat(hashes) .. '-' .. hashes[4] .. hashes[1] .. '-01'
end

-- Appends an item to a flow's trace, which is kept for an hour. Every message writes one, so defaults are omitted: no
-- `id` means the flow's first message, and no `state` means 'replied'.
local function record_in_flow(correlation, item)
  local key = TAG .. 'flow:' .. correlation
  if item.id == correlation then item.id = nil end
  if item.state == 'replied' then item.state = nil end
  if (soft('RPUSH', key, cjson.encode(item)) or 0) > 20000 then
    redis.call('RPOP', key)
    soft('HINCRBY', TAG .. 'corr:' .. correlation, 'untold', 1)
  end
  redis.call('PEXPIRE', key, 3600000)
end

-- Rejects `what` for exceeding a limit. Counts every rejection, but emits only one event per flow and guard.
local function refuse_publish(guard, limit, values, what, now)
  soft('HINCRBY', TAG .. 'refused', guard, 1)
  local key = TAG .. 'corr:' .. values.correlation
  if soft('HSETNX', key, 'reached ' .. guard, '1') == 1 then
    redis.call('PEXPIRE', key, 3600000)
    event('boundary.reached', 'guard', guard, 'limit', limit, 'correlation', values.correlation,
      'causation', values.causation or '', 'what', what, 'source', values.source or values.by or '',
      'path', (string.gsub(values.via or '', '^~%x+ ?', '')), 'at', iso(now))
  end
  return 'refused ' .. guard .. ' ' .. limit
end

-- Returns whether work with the fields `values` is beyond the hop `limit`. A failure task may exceed it slightly, to
-- report a loop. Resetting its hops instead would let it restart the loop forever.
local function is_beyond_hops(values, limit)
  local spare = string.find(values.causation or '', '~failure%-%x+$') and 2 or 0
  return (finite(values.hops) or 0) > tonumber(limit) + spare
end

-- Counts `what` ('message <type>' | 'task <capability>') against the limits of its flow. `values.bounds` is 'hops count
-- fan_out', where a fan-out of 0 is unlimited. A flow's first message is not counted, because most flows have no other.
-- A fourth word, 'published', means that `count` is the limit of tasks, applied separately to topic messages.
-- If `bounds` is only the hop limit, nothing is counted. Returns nil, or 'refused <guard> <limit>'.
local function check_flow(values, what, now)
  local hops, count, fan_out, counter = string.match(values.bounds or '', '^(%d+) ?(%d*) ?(%d*) ?(%a*)$')
  if not hops or not values.correlation then return end
  local published = counter == 'published'
  if is_beyond_hops(values, hops) then return refuse_publish('hops', hops, values, what, now) end
  if values.deadline and (tonumber(earliest(values.deadline, now)) or now + 1) <= now then
    return refuse_publish('deadline', values.deadline, values, what, now)
  end
  if count == '' or values.id == values.correlation and count ~= '0' then return end
  local key = TAG .. 'corr:' .. values.correlation .. (budget_in(values.via) or '')
  local kind = published and 'tasks' or string.match(what, '^%a+') .. 's'
  if (soft('HINCRBY', key, published and 'published' or kind, 1) or 0) > tonumber(count) then
    return refuse_publish(kind, count, values, what, now)
  end
  if fan_out ~= '0' and values.causation
    and (soft('HINCRBY', key, 'fan ' .. values.causation, 1) or 0) > tonumber(fan_out) then
    return refuse_publish('fan_out', fan_out, values, what, now)
  end
  redis.call('PEXPIRE', key, 3600000)
end
