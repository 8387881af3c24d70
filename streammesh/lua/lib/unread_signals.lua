-- Reports the signals that a run has accepted but never read.

-- Returns the name in the record or stub of a signal, or nil.
local function signal_name(record)
  local quoted = string.match(record, '^{"what": ?"signal", ?"name": ?(".-[^\\]"),')
  local parsed, name = pcall(cjson.decode, quoted or '')
  return parsed and name or nil
end

-- Returns the counts by name for a run that ends without its agent, which has not read the newest records.
local function count_unread_signals(id, head)
  local parsed, counts = pcall(cjson.decode, head.unread or '{}')
  if not parsed or type(counts) ~= 'table' then counts = {} end
  local read = finite(head.reread) or finite(head.committed_at) or 0
  for _, record in ipairs(soft('LRANGE', TAG .. 'journal:' .. id, text(math.max(1, read)), -1) or {}) do
    local name = signal_name(record)
    if name then counts[name] = (tonumber(counts[name]) or 0) + 1 end
  end
  return counts
end

-- Adds the event and returns its text, unless the `counts` by name have only updates, whose senders get an error.
local function report_unread_signals(id, workflow, counts, now)
  local parts = {}
  for name, count in pairs(counts) do
    if not string.find(name, '^update ') then parts[#parts + 1] = text(count) .. ' of ' .. cjson.encode(name) end
  end
  if #parts == 0 then return nil end
  table.sort(parts)
  local message = 'ended with unread signals: ' .. table.concat(parts, ', ', 1, math.min(#parts, 10)) ..
    (#parts > 10 and ' and others' or '')
  event('run.signals_unread', 'run', id, 'workflow', workflow, 'msg', message, 'at', iso(now))
  return message
end
