-- Trims the topics that have declared subscriptions. The hash `topic:~declared` lists their groups by topic.
-- Uses first_unread

local TOPIC_RETENTION_MS = 604800000

local function declared_groups(topic) return soft('HGET', TAG .. 'topic:~declared', topic) end

local function is_declared(topic, group)
  return string.find(' ' .. (declared_groups(topic) or '') .. ' ', ' ' .. group .. ' ', 1, true) ~= nil
end

-- Keeps about `kept` messages, and all that a declared group has not read, for a week. A group that leaves a message
-- unread for that long counts as removed until an agent declares it again.
local function trim_topic(topic, kept, now)
  local stream, cutoff, groups = TAG .. 'topic:' .. topic, math.max(0, now - TOPIC_RETENTION_MS), {}
  local listed = redis.pcall('XINFO', 'GROUPS', stream)
  local oldest_ms, lag = math.huge, 0
  for _, flat in ipairs(listed.err and {} or listed) do
    local group = fields(flat)
    if is_declared(topic, group.name) then
      local entry = first_unread(stream, group)
      local ms = entry and tonumber(string.match(entry[1], '^%d+'))
      if not entry or ms >= cutoff then groups[#groups + 1] = group.name end
      if entry and ms >= cutoff then
        -- An entry from a plain XADD has no number.
        local number, last = finite(fields(entry[2]).number), finite(soft('HGET', TAG .. 'topics', topic))
        oldest_ms, lag = math.min(oldest_ms, ms), math.max(lag, number and last and last - number + 1 or math.huge)
      end
    end
  end
  if #groups == 0 then
    redis.call('HDEL', TAG .. 'topic:~declared', topic)
  elseif #groups < #split_words(declared_groups(topic)) then
    redis.call('HSET', TAG .. 'topic:~declared', topic, table.concat(groups, ' '))
  end
  if listed.err then return end
  redis.call('XTRIM', stream, 'MINID', '~', text(cutoff))
  if lag <= kept then
    redis.call('XTRIM', stream, 'MAXLEN', '~', text(kept))
  elseif redis.call('XLEN', stream) > kept then
    redis.call('XTRIM', stream, 'MINID', '~', text(oldest_ms))
  end
  -- One XTRIM deletes about 10,000 entries, so the sweep has to come back for a longer backlog.
  if #groups == 0 and redis.call('XLEN', stream) > 2 * kept then
    redis.call('HSET', TAG .. 'topic:~declared', topic, '')
  end
end
