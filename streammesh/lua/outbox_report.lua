#!lua flags=allow-oom
-- Stores the report of an SQL outbox relay with the server's time. It works on a full server, where outboxes back up.
-- KEYS 1 prefix of the first shard  2 the hash of reports
-- ARGV pairs of a field and its JSON
-- Returns 'ok'
-- Called by inspection.outbox_reports.publish_report and inspection.outbox_reports.note_rewind
local now = text(clock())
for i = 1, #ARGV, 2 do redis.call('HSET', KEYS[2], ARGV[i], now .. ' ' .. ARGV[i + 1]) end
return 'ok'
