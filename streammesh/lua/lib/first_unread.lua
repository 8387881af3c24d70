-- Returns the oldest entry that a group, described by XINFO GROUPS, has not acknowledged.
local function first_unread(stream, group)
  local pending = redis.call('XPENDING', stream, group.name, '-', '+', 1)[1]
  return redis.call('XRANGE', stream, pending and pending[1] or '(' .. group['last-delivered-id'], '+', 'COUNT', 1)[1]
end
