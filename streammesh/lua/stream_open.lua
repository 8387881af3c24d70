#!lua flags=allow-oom
-- Creates an agent's streams and their consumer groups if they are missing.
-- KEYS 1 prefix of the shard  2.. streams
-- ARGV per stream: its capability, '' for the agent's inbox and mailbox, or 'run <workflow>'; then the agent ID
-- Returns 'ok'
-- Called by registry.registry.Registry.open_streams
for s = 2, #KEYS do
  local capability = ARGV[s - 1]
  local created = redis.pcall('XGROUP', 'CREATE', KEYS[s], 'agents', '0', 'MKSTREAM')
  if created.err and not string.find(tostring(created.err), 'BUSYGROUP') then
    -- The key is not a stream. Report it and continue, so that the agent can serve its other streams.
    event('stream.unusable', 'stream', KEYS[s], 'msg', tostring(created.err), 'at', iso(clock()))
  end
  if capability == '' then
    soft('ZADD', TAG .. 'inboxes', 'NX', text(clock()), ARGV[#ARGV])
  elseif string.sub(capability, 1, 4) == 'run ' then
    soft('SADD', TAG .. 'workflows', string.sub(capability, 5))
  else
    soft('SADD', TAG .. 'caps', capability)
  end
end
return 'ok'
