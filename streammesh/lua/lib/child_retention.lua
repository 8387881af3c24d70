-- Keeps a finished child for as long as a retry of its parent may need it.
-- Uses record_index, archive_queue
--
-- The parent's head lists such children as `keeps <id>`. The `expires` field of a run has two times in epoch ms: the
-- end of its own retention, and the end of the longer one that its parent needs.

-- Returns when a child expires whose own retention ends at `own`, and lists it with its parent.
local function keep_for_parent(id, parent_id, own, now)
  local key = TAG .. 'run:' .. parent_id
  local parent = soft('HMGET', key, 'state', 'expires') or {}
  if not parent[1] or parent[1] == 'succeeded' then return own end
  redis.call('HSET', key, 'keeps ' .. id, '1')
  -- The time is limited, because an agent of an earlier release may end the parent and not release the child.
  if index_group(parent[1]) == 'open' then return math.max(own, now + 604800000) end
  return math.max(own, finite(string.match(parent[2] or '', '%d+$')) or 0)
end

-- Lets the children that `head` lists expire at `needed_until`, or at the end of their own retention if that is later.
local function retain_children(id, head, needed_until, now)
  for name in pairs(head) do
    local child_id = string.match(name, '^keeps (.+)$')
    local key = child_id and TAG .. 'run:' .. child_id
    local child = key and fields(soft('HGETALL', key) or {})
    local own = child and child.parent == id and child.finished_at and finite(string.match(child.expires or '', '^%d+'))
    if own then
      local expires = math.max(own, needed_until)
      redis.call('HSET', key, 'expires', text(own) .. ' ' .. text(expires))
      if finite(child.archive) then
        redis.call('HSET', key, 'archive', text(expires))
      else
        local left = text(math.max(expires - now, 0))
        for _, kept in ipairs(keys_of_run(child_id)) do redis.call('PEXPIRE', kept, left) end
      end
      soft('ZADD', index_key('run', 'expiry'), text(expires), child_id)
      if child.state ~= 'succeeded' then retain_children(child_id, child, expires, now) end
    end
  end
end
