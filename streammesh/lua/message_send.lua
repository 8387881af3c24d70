#!lua
-- Publishes a message to a live agent's mailbox, to all agents or to a topic, subject to the limits of its flow.
-- Uses streams, runaway_limits, topic_retention
-- KEYS 1 prefix of shard 0
-- ARGV 1 target: 'agent <id>' | 'broadcast' | 'topic <name>'
--      2 approximate length of the broadcast or topic stream, or the mailbox limit (0 for none)
--      3 flow limits ('hops count fan_out', or '')
--      4 'forward' (reject an agent that already had the message) | 'require' (the topic needs a subscriber) | ''
--      5.. entry fields and values (`deadline` may be '+ms', optionally followed by an upper limit)
-- Returns 'ok' | 'unusable <key>' (the key cannot be written) | 'missing' (no such live agent) | 'full <mailbox length>
--      <age of its oldest message in ms>' | 'nobody' (no subscriber) | 'refused <guard> <limit>' (the guard is hops,
--      deadline, messages, tasks, fan_out or cycle)
-- Called by messaging.messages.Messages.publish
local now = clock()
local at = iso(now)
local args = {}
for i = 5, #ARGV, 2 do
  args[#args + 1] = ARGV[i]
  args[#args + 1] = ARGV[i] == 'deadline' and earliest(ARGV[i + 1], now) or ARGV[i + 1]
end
local message = fields(args)
local target, name = string.match(ARGV[1], '^(%a+) ?(.*)$')
-- A retry after a lost reply must not send the message twice. For a flow's first message, the flow's trace shows that
-- it was sent. On a topic, the sender may choose the ID and reuse it on other topics.
local starts_flow = message.id and message.id == message.correlation and target ~= 'topic'
local sent = message.id and TAG .. (starts_flow and 'flow:' or 'sent:') ..
  (target == 'topic' and name .. '/' or '') .. message.id
if sent and redis.call('EXISTS', sent) == 1 then return 'ok' end
local stream = TAG .. (target == 'agent' and 'mail:' .. name or target == 'topic' and 'topic:' .. name or 'broadcast')
if target == 'agent' and redis.call('EXISTS', TAG .. 'agent:' .. name) == 0 then return 'missing' end
if ARGV[4] == 'require' and redis.call('ZCOUNT', stream .. ':readers', '(' .. text(now), '+inf') == 0 and
  (redis.call('EXISTS', stream) == 0 or #redis.call('XINFO', 'GROUPS', stream) == 0) then return 'nobody' end
if target == 'agent' and ARGV[2] ~= '0' and stream_kind(stream) == 'stream' then
  local length = redis.call('XLEN', stream)
  if length >= tonumber(ARGV[2]) then
    local oldest = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)
    return 'full ' .. length .. ' ' .. text(math.max(0, now - tonumber(string.match(oldest[1][1], '^%d+'))))
  end
end
if not stream_kind(stream) then return 'unusable ' .. stream end
message.bounds = ARGV[3]
local what = 'message ' .. (message.type or '')
if ARGV[4] == 'forward' and string.find(' ' .. (message.via or '') .. ' ', ' ' .. name .. ' ', 1, true) then
  return refuse_publish('cycle', name, message, what, now)
end
local refused = check_flow(message, what, now)
if refused then return refused end
args[#args + 1] = 'at'
args[#args + 1] = at
if target == 'agent' then
  if redis.call('EXISTS', stream) == 0 then create_stream(stream, nil, name, now) end
  if not soft('XADD', stream, '*', unpack(args)) then return 'unusable ' .. stream end
else
  -- Sequence numbers let a reader that fell behind count the messages that it missed.
  local counter = target == 'topic' and name or '*'
  local number = soft('HINCRBY', TAG .. 'topics', counter, 1)
  if number then
    args[#args + 1] = 'number'
    args[#args + 1] = text(number)
  end
  -- Drop entries older than a week, even if the stream is short.
  local cutoff, added = text(math.max(0, now - TOPIC_RETENTION_MS)), nil
  if target == 'topic' and declared_groups(name) then
    added = soft('XADD', stream, '*', unpack(args))
    -- Redis trims about a hundred entries at a time, so more frequent checks would gain nothing.
    if added and ((number or 0) % 100 == 0 or redis.call('XRANGE', stream, '-', cutoff, 'COUNT', 1)[1]) then
      trim_topic(name, tonumber(ARGV[2]), now)
    end
  else
    redis.pcall('XTRIM', stream, 'MINID', '~', cutoff)
    added = soft('XADD', stream, 'MAXLEN', '~', ARGV[2], '*', unpack(args))
  end
  if not added then
    if number == 1 then redis.call('HDEL', TAG .. 'topics', counter) end
    if number and number > 1 then redis.call('HINCRBY', TAG .. 'topics', counter, -1) end
    return 'unusable ' .. stream
  end
end
if sent and not starts_flow then redis.call('SET', sent, '1', 'PX', 60000) end
if message.correlation then
  record_in_flow(message.correlation, {message = message.type, id = message.id, to = ARGV[1],
    causation = message.causation ~= '' and message.causation or nil,
    hops = message.hops ~= '0' and message.hops or nil, by = message.source, at = at})
end
return 'ok'
