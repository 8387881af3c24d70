-- A forwarded task counts the attempts of its proxy as its own, in the field `proxy_attempt`. See tasks/proxies.py.

-- Returns whether the open task `id` has noted this attempt of its proxy as the latest one.
local function is_proxy_attempt(id, agent, attempt)
  local task = redis.pcall('HMGET', TAG .. 'task:' .. id, 'proxy', 'proxy_attempt', 'finished_at')
  return task[2] == attempt and not task[3] and string.match(task[1] or '', ' (%S+)$') == agent
end
