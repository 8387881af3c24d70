#!lua
-- Publishes a message: into the mail of a live agent, to everybody, or on a topic. The flow that it belongs to is
-- held to its bounds.
-- Uses streams, runaway_limits
-- KEYS 1 prefix of shard 0
-- ARGV 1 where: 'agent <id>' | 'broadcast' | 'topic <name>'  2 how many entries a broadcast or a topic keeps, about;
--      how many may wait for the agent (0: any number)
--      3 bounds ('hops count fan_out', '' for none)
--      4 'forward' (never to an agent it has been with) | 'require' (only where somebody subscribes to the topic) | ''
--      5.. fields and values of the entry (`deadline` may be '+ms', and then an upper limit)
-- Returns 'ok' | 'unusable <key>' (that takes nothing; nothing was sent) | 'missing' (no live agent of that id) | 'full
--      <length of its mail> <ms that the oldest of it has waited>' | 'nobody' (subscribes) | 'refused <guard> <limit>'
--      (hops deadline messages fan_out cycle)
-- Called by messaging.messages.Messages.publish
local now = clock()
local at = iso(now)
local args = {}
for i = 5, #ARGV, 2 do
  args[#args + 1] = ARGV[i]
  args[#args + 1] = ARGV[i] == 'deadline' and earliest(ARGV[i + 1], now) or ARGV[i + 1]
end
local f = fields(args)
local where, name = string.match(ARGV[1], '^(%a+) ?(.*)$')
-- A call that is repeated because its reply was lost must not make a second message. The story of a flow tells whether
-- the message that begins it was sent; on a topic the id may be the sender's own, and that on other topics as well.
local begins = f.id and f.id == f.correlation and where ~= 'topic'
local sent = f.id and TAG .. (begins and 'flow:' or 'sent:') .. (where == 'topic' and name .. '/' or '') .. f.id
if sent and redis.call('EXISTS', sent) == 1 then return 'ok' end
local stream = TAG .. (where == 'agent' and 'mail:' .. name or where == 'topic' and 'topic:' .. name or 'broadcast')
if where == 'agent' and redis.call('EXISTS', TAG .. 'agent:' .. name) == 0 then return 'missing' end
if ARGV[4] == 'require' and redis.call('ZCOUNT', stream .. ':readers', '(' .. text(now), '+inf') == 0 and
  (redis.call('EXISTS', stream) == 0 or #redis.call('XINFO', 'GROUPS', stream) == 0) then return 'nobody' end
if where == 'agent' and ARGV[2] ~= '0' and stream_kind(stream) == 'stream' then
  local length = redis.call('XLEN', stream)
  if length >= tonumber(ARGV[2]) then
    local oldest = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)
    return 'full ' .. length .. ' ' .. text(math.max(0, now - tonumber(string.match(oldest[1][1], '^%d+'))))
  end
end
if not stream_kind(stream) then return 'unusable ' .. stream end
f.bounds = ARGV[3]
local what = 'message ' .. (f.type or '')
if ARGV[4] == 'forward' and string.find(' ' .. (f.via or '') .. ' ', ' ' .. name .. ' ', 1, true) then
  return refuse_publish('cycle', name, f, what, now)
end
local refused = check_flow(f, what, now)
if refused then return refused end
args[#args + 1] = 'at'
args[#args + 1] = at
if where == 'agent' then
  if redis.call('EXISTS', stream) == 0 then create_stream(stream, nil, name, now) end
  if not soft('XADD', stream, '*', unpack(args)) then return 'unusable ' .. stream end
else
  -- By these numbers whoever fell behind what is kept knows how much was missed.
  local counter = where == 'topic' and name or '*'
  local number = soft('HINCRBY', TAG .. 'topics', counter, 1)
  if number then
    args[#args + 1] = 'number'
    args[#args + 1] = text(number)
  end
  -- Entries older than a week are dropped, however few there are.
  redis.pcall('XTRIM', stream, 'MINID', '~', text(math.max(0, now - 604800000)))
  if not soft('XADD', stream, 'MAXLEN', '~', ARGV[2], '*', unpack(args)) then
    if number == 1 then redis.call('HDEL', TAG .. 'topics', counter) end
    if number and number > 1 then redis.call('HINCRBY', TAG .. 'topics', counter, -1) end
    return 'unusable ' .. stream
  end
end
if sent and not begins then redis.call('SET', sent, '1', 'PX', 60000) end
if f.correlation then
  record_in_flow(f.correlation, {message = f.type, id = f.id, to = ARGV[1], causation = f.causation ~= ''
    and f.causation or nil,
    hops = f.hops ~= '0' and f.hops or nil, by = f.source, at = at})
end
return 'ok'
