#!lua flags=allow-oom
-- Moves the position of an SQL outbox without sending a row. The position then tells how far Redis has gone back.
-- Uses outbox_links
-- KEYS 1 prefix of the shard
-- ARGV 1 the link
-- Returns 'ok' | 'unlinked' (nothing changed)
-- Called by sql.sent_rows.SentRows.heartbeat
return follow_link(ARGV[1]) and 'ok' or 'unlinked'
