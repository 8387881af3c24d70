-- The actions of archive_act that search for the runs which the storage has lost. See runs/archive/lost_runs.py.
-- Uses archive_queue, archive_attempts, record_index
--
-- The state's field `last` is the key of the object that was archived last. During a search, `search` is its position
-- in the index of run IDs. If the last object has been deleted, the search replaces it with the newest one that it
-- finds. `guess` then has that run's end time and the digest of its key.
local SEARCH_ACTIONS = {}

-- Returns {the last object, the position}, each of which is '' unless it is the caller's turn.
function SEARCH_ACTIONS.watch(now)
  local known = redis.call('HMGET', archive_state(), 'last', 'search')
  -- The next write would replace the last object.
  local due = known[1] and redis.call('ZRANGE', archive_queue(), '0', text(now), 'BYSCORE', 'LIMIT', 0, 1)[1]
  return {known[1] and (due or take_turn('watched', 5000, now)) and known[1] or '',
    known[2] and take_turn('searching', 10000, now) and known[2] or ''}
end

function SEARCH_ACTIONS.search(_, missing)
  start_search(missing)
  return {}
end

-- Returns the next position or '', then '<id> <life> <finished_at> <retries>' for each run that should be archived.
function SEARCH_ACTIONS.archived(_, position)
  local entries = redis.call('ZRANGE', index_key('run', 'ids'), position, '+', 'BYLEX', 'LIMIT', 0, 100)
  local reply = {entries[100] and '(' .. entries[100] or ''}
  for _, entry in ipairs(entries) do
    local id = string.match(entry, '^%S+')
    local run = soft('HMGET', TAG .. 'run:' .. id, 'archive', 'finished_at', 'retries', 'capability', 'version') or {}
    if run[1] == 'done' and run[2] and not is_excluded_from_archive(run[4], run[5]) then
      local opted_out_until = redis.call('HGET', archive_state(), 'included ' .. versioned_name(run[4], run[5]))
      local life = string.match(soft('LINDEX', TAG .. 'journal:' .. id, '0') or '', '^{"what":"start","life":"(%w+)"')
      if run[2] > (opted_out_until or '') then
        reply[#reply + 1] = table.concat({id, life or '0', run[2], run[3] or ''}, ' ')
      end
    end
  end
  return reply
end

local function guess_last(id, finished_at, object)
  local known = redis.call('HMGET', archive_state(), 'last', 'guess')
  local at, digest = string.match(known[2] or '', '^(%S+) (%S+)$')
  if known[1] and not (digest == redis.sha1hex(known[1]) and at < finished_at) then return end
  -- The key of a run that was erased meanwhile must not stay.
  if soft('HGET', TAG .. 'run:' .. id, 'archive') ~= 'done' then return end
  redis.call('HSET', archive_state(), 'last', object, 'guess', finished_at .. ' ' .. redis.sha1hex(object))
end

-- Queues the lost runs, and moves the search on. `newest` is '<finished_at> <id> <object>' of the newest run that the
-- storage has, or ''. Returns the runs whose journal is only a stub.
function SEARCH_ACTIONS.searched(now, position, following, newest, ...)
  local gone = {}
  if redis.call('HGET', archive_state(), 'search') ~= position then return gone end
  local finished_at, found, object = string.match(newest, '^(%S+) (%S+) (%S+)$')
  if found then guess_last(found, finished_at, object) end
  for _, id in ipairs({...}) do
    if soft('LLEN', TAG .. 'journal:' .. id) == 1 then
      gone[#gone + 1] = id
    elseif soft('HGET', TAG .. 'run:' .. id, 'archive') == 'done' then
      redis.call('HDEL', TAG .. 'run:' .. id, 'archive')
      queue_if_missed(id, now)
    end
  end
  redis.call('HDEL', archive_state(), 'search', 'searching')
  if following ~= '' then redis.call('HSET', archive_state(), 'search', following) end
  return gone
end
