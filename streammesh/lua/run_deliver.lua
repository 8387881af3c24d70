#!lua
-- Delivers a signal or a cancellation request to a run, and wakes the run.
-- An update also gets a record, `{mesh}:update:<run>/<id>`, which holds its answer.
-- Uses journal, runs, run_cancellation, outbox_links, held_timeouts, update_records
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 signal | cancel  3 signal name, or who cancels  4 payload (JSON)  5 signal ID, or ''
--      6 journal length at which signals are rejected  7 update ID, if the signal carries an update
--      8 digest of the update's name and arguments, if the caller chose the update ID
--      9 the link, if an SQL outbox relay sends the signal (see lib/outbox_links.lua), or ''
--      10 the start of the second in which the signal was written to that outbox, in epoch ms
-- Returns 'ok' | 'duplicate' (the signal ID was already accepted) | 'conflict' (the ID belongs to another update) |
--      'closed' | 'missing' | 'full <what>' (too many records or signal bytes; an event reports this once) |
--      'unlinked' (the link does not follow the outbox's position)
-- Called by runs.run_store.Journal.deliver
if (ARGV[9] or '') ~= '' and not follow_link(ARGV[9]) then return 'unlinked' end
local now = clock()
local key = TAG .. 'run:' .. ARGV[1]
local state = redis.call('HGET', key, 'state')
if not state then return 'missing' end
local update = (ARGV[7] or '') ~= '' and key_of('update ' .. ARGV[1] .. '/' .. ARGV[7])
local life = update and current_life(ARGV[1]) or ''
local final = state == 'succeeded' or state == 'failed' or state == 'cancelled'
if update then
  local existing = redis.call('HMGET', update, 'state', 'life', 'unanswered', 'asked', 'error')
  if existing[3] and not final and existing[2] == life and string.find(existing[5], ' has ended without an answer$')
    and redis.call('HEXISTS', key, 'retries') == 1 then
    -- Release 0.7 has retried the run, and left the record closed.
    open_update(ARGV[1], ARGV[7], life, existing[4])
    existing[1], existing[3] = 'open', false
  end
  -- Treat the update as new if it was sent to an earlier run with this ID, or was dropped by continue-as-new.
  if existing[1] and (existing[2] or life) == life and (final or not existing[3]) then
    if existing[4] and existing[4] ~= ARGV[8] then return 'conflict' end
    if existing[1] == 'open' and state == 'parked' then
      -- No agent has answered yet. Wake the run, because newly deployed code may handle the update.
      local run = redis.call('HMGET', key, 'capability', 'version')
      wake(ARGV[1], run[1], run[2], now, 'parked')
    end
    return 'duplicate'
  end
end
if final then return 'closed' end
if ARGV[5] ~= '' and redis.call('HEXISTS', key, 'signal ' .. ARGV[5]) == 1 then return 'duplicate' end
if ARGV[2] == 'signal' then
  local bytes = (finite(redis.call('HGET', key, 'signals_bytes')) or 0) + #ARGV[4]
  local length = redis.call('LLEN', TAG .. 'journal:' .. ARGV[1])
  local full = length >= tonumber(ARGV[6]) and text(length) .. ' records' or bytes > 16777216 and text(bytes) ..
    ' bytes of signals'
  if full then
    if redis.call('HSETNX', key, 'signals_full', '1') == 1 then
      event('run.signals_full', 'run', ARGV[1], 'msg', full .. ': signals are rejected until the run continues as new',
        'at', iso(now))
    end
    return 'full ' .. full
  end
  redis.call('HSET', key, 'signals_bytes', text(bytes))
end
if ARGV[5] ~= '' and redis.call('HSETNX', key, 'signal ' .. ARGV[5], '1') == 0 then return 'duplicate' end
if update then open_update(ARGV[1], ARGV[7], life, ARGV[8]) end
if ARGV[2] == 'signal' then
  local written, at, sent = math.min(now, tonumber(ARGV[10]) or now), iso(now), ''
  if written < now - 1000 then
    -- A history should not show the signal before the records that precede it. The run's clock ignores an earlier time.
    at, sent = iso(written + 1000), ',"sent":' .. text(written)
    for _, record in ipairs(redis.call('LRANGE', TAG .. 'journal:' .. ARGV[1], -8, -1)) do
      local earlier = string.match(record, ',"at":"([^"]+)"}$', -40)
      if earlier and earlier > at then at = earlier end
    end
    note_delayed_signal(ARGV[1], now)
  end
  tell_late_timers(ARGV[1], now, written, at)
  tell_run(ARGV[1], '', '{"what":"signal","name":' .. cjson.encode(ARGV[3]) .. ',"payload":' .. ARGV[4] .. sent ..
    ',"at":"' .. at .. '"}', now)
else
  cancel_run(ARGV[1], ARGV[3], now)
  event('run.cancel', 'run', ARGV[1], 'msg', 'by ' .. ARGV[3], 'at', iso(now))
end
return 'ok'
