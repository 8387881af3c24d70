#!lua
-- Atomically starts a run from another run's journal records: creates its head, journal and wake-up.
-- Uses streams, list_updates, journal, record_index, run_limits, update_records
-- KEYS 1 prefix of the shard of the new run
-- ARGV 1 new run ID  2 workflow  3 version  4 generation, or ''  5 source run ID  6 path from which to execute again
--      7 the first record (JSON), cut off where the fork time goes; the script adds the time and the life
--      8 number of further records  9.. those records (JSON), then field/value pairs for the head: `input` (a digest,
--      if the fork has its own input), the headers and `key`. The pair `~updates` is the JSON for `reopen_updates`.
-- Returns 'ok' | 'attached <state>' (this fork already exists) | 'conflict <state>' (another run has this ID)
-- Called by runs.run_store.Journal.fork
local now = clock()
local at = iso(now)
local id = ARGV[1]
local key = TAG .. 'run:' .. id
if not stream_kind(runs_of(ARGV[2], ARGV[3])) then
  return redis.error_reply('WRONGTYPE the wake-up queue of the workflow is not a stream')
end
local existing = redis.call('HMGET', key, 'state', 'forked_of', 'forked_from', 'input')
if existing[1] then
  local pair = 9 + tonumber(ARGV[8])
  local same = existing[2] == ARGV[5] and existing[3] == ARGV[6]
    and existing[4] == (ARGV[pair] == 'input' and ARGV[pair + 1])
  return (same and 'attached ' or 'conflict ') .. existing[1]
end
redis.call('HSET', key, 'state', 'queued', 'capability', ARGV[2], 'version', ARGV[3], 'started_at', at,
  'forked_of', ARGV[5], 'forked_from', ARGV[6])
if ARGV[4] ~= '' then redis.call('HSET', key, 'generation', ARGV[4]) end
redis.call('DEL', TAG .. 'journal:' .. id, TAG .. 'large:' .. id, TAG .. 'chunks:run ' .. id)
local life = life_of(nil, now)
append_journal(id, (string.gsub(ARGV[7], '^{"what":"start",', '{"what":"start","life":"' .. life .. '",', 1)) ..
  at .. '"]]}')
for j = 9, 8 + tonumber(ARGV[8]) do append_journal(id, ARGV[j]) end
for j = 9 + tonumber(ARGV[8]), #ARGV, 2 do
  if ARGV[j] == '~updates' then
    reopen_updates(id, life, cjson.decode(ARGV[j + 1]))
  else
    redis.call('HSET', key, ARGV[j], ARGV[j + 1])
  end
end
index_run(id, now)
note_started(id, versioned_name(ARGV[2], ARGV[3]))
wake_in_turn(id, ARGV[2], ARGV[3], now)
event('run.forked', 'run', id, 'workflow', ARGV[2], 'msg', 'of ' .. ARGV[5] .. ' from ' .. ARGV[6], 'at', at)
return 'ok'
