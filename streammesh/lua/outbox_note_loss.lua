#!lua flags=allow-oom
-- Records that Redis has lost rows of an SQL outbox, for `doctor`, the metrics and the event log.
-- KEYS 1 prefix of the first shard  2 the hash of reports
-- ARGV 1 the outbox's name  2 resent | lost  3 number of rows  4 the event's message
-- Returns 'ok'
-- Called by inspection.outbox_reports.note_loss
local now = clock()
if ARGV[2] == 'resent' then
  local field = 'resent ' .. ARGV[1]
  local total = tonumber(string.match(redis.call('HGET', KEYS[2], field) or '', '^%d+ (%d+)$') or '0')
  redis.call('HSET', KEYS[2], field, text(now) .. ' ' .. text(total + tonumber(ARGV[3])))
  event('outbox.resent', 'outbox', ARGV[1], 'rows', ARGV[3], 'msg', ARGV[4], 'at', iso(now))
else
  event('outbox.lost', 'outbox', ARGV[1], 'rows', ARGV[3], 'msg', ARGV[4], 'at', iso(now))
end
return 'ok'
