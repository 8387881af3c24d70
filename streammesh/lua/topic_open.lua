#!lua flags=allow-oom
-- Starts or resumes a subscription: creates the group if it is missing, or returns a reader's starting cursor. A reader
-- counts as a subscriber for a limited time, and a group permanently.
-- Uses topic_retention
-- KEYS 1 prefix of shard 0
-- ARGV 1 topic  2 group ('' for a cursor reader)  3 member  4 'tail' | 'head' | an entry ID | '' (only renew)
--      5 ms for which a reader counts as a subscriber  6 optional: 'declared' to keep what the group has not read
-- Returns {'ok', cursor, sequence number of the last message before it}, or {'gap', cursor, oldest retained entry} if
--      messages after the cursor were trimmed
-- Called by messaging.topics.Topics.open and messaging.topics.Topics.declare
local now = clock()
local stream = TAG .. 'topic:' .. ARGV[1]
local group, start = ARGV[2], ARGV[4]
local count = redis.call('HGET', TAG .. 'topics', ARGV[1]) or '0'
local cursor, before, status = start, '0', 'ok'
if start == 'tail' then
  local last = redis.call('XREVRANGE', stream, '+', '-', 'COUNT', 1)
  cursor, before = last[1] and last[1][1] or '0-0', count
elseif start ~= '' then
  local first = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  local first_number = first and tonumber(fields(first[2]).number)
  if start == 'head' then
    cursor, before = '0-0', first_number and text(first_number - 1) or count
  else
    local at = redis.call('XREVRANGE', stream, start, '-', 'COUNT', 1)[1]
    if at then
      before = fields(at[2]).number or '0'
    elseif first_number and first_number > 1 then
      status, before = 'gap', first[1]
    elseif not first then
      before = count
    end
  end
end
if group == '' then
  redis.call('ZADD', stream .. ':readers', text(now + ARGV[5]), ARGV[3])
  redis.call('PEXPIRE', stream .. ':readers', 2 * ARGV[5])
elseif start ~= '' then
  local created = redis.pcall('XGROUP', 'CREATE', stream, group, cursor, 'MKSTREAM')
  -- An existing group keeps its position, whatever start this member asked for.
  if created.err then
    status = 'ok'
  else
    redis.call('HSET', TAG .. 'topics', ARGV[1] .. ' ' .. group, status == 'ok' and before or '0')
  end
end
if ARGV[6] and not is_declared(ARGV[1], group) then
  local groups = split_words(declared_groups(ARGV[1]))
  table.insert(groups, group)
  soft('HSET', TAG .. 'topic:~declared', ARGV[1], table.concat(groups, ' '))
end
return {status, cursor, before}
