-- Extends the retention of a finished child run while its parent can still be retried.
-- Uses record_index, archive_queue, deferred_releases
--
-- The parent's record has a field `keeps <id>` for each such child. A run's `expires` field holds two times in epoch
-- ms: its normal expiry, and the extended expiry that its parent needs.

-- Registers a child with its parent and returns the child's extended expiry. `own` is its normal expiry.
local function keep_for_parent(id, parent_id, own, now)
  local key = TAG .. 'run:' .. parent_id
  local parent = soft('HMGET', key, 'state', 'expires') or {}
  if not parent[1] or parent[1] == 'succeeded' then return own end
  redis.call('HSET', key, 'keeps ' .. id, '1')
  -- Extend by at most 7 days, because an agent of an earlier release may end the parent without releasing the child.
  if index_group(parent[1]) == 'open' then return math.max(own, now + 604800000) end
  return math.max(own, finite(string.match(parent[2] or '', '%d+$')) or 0)
end

-- Sets the expiry of a child of the run `id` to `needed_until`, or to its normal expiry if that is later.
local function retain_child(id, child_id, needed_until, now)
  local key = TAG .. 'run:' .. child_id
  local child = fields(soft('HGETALL', key) or {})
  local own = child.parent == id and child.finished_at and finite(string.match(child.expires or '', '^%d+'))
  if not own then return end
  local expires = math.max(own, needed_until)
  redis.call('HSET', key, 'expires', text(own) .. ' ' .. text(expires))
  -- This comes first, because it may write to a record that the expiry deletes.
  if child.state ~= 'succeeded' then retain_children(child_id, child, expires, now) end
  if finite(child.archive) then
    redis.call('HSET', key, 'archive', text(expires))
  else
    local left = text(math.max(expires - now, 0))
    for _, kept in ipairs(keys_of_run(child_id)) do redis.call('PEXPIRE', kept, left) end
  end
  visit_finished_run(child_id, child.state, expires, now)
end

-- Calls `retain_child` for each child that is registered in `head`.
local function retain_children(id, head, needed_until, now)
  local later = {}
  for name in pairs(head) do
    local child_id = string.match(name, '^keeps (.+)$')
    if child_id and may_release_now() then
      retain_child(id, child_id, needed_until, now)
    elseif child_id then
      later[#later + 1] = 'keep ' .. id .. ' ' .. child_id .. ' ' .. text(needed_until)
    end
  end
  defer_releases(id, later)
end
