-- The life of a run.
-- Uses streams, list_updates, journal, questions, replies, tasks, auction_endings

-- The life of the run `id`, as its journal says.
local function lives(id)
  local first = soft('LINDEX', TAG .. 'journal:' .. id, '0')
  return first and string.match(first, '^{"what":"start","life":"(%w+)"')
end

-- The value of the pair `name` of a start; nothing where there is none.
local function pair_of(name, pairs_at)
  for j = pairs_at + 1, pairs_at > 0 and pairs_at + 2 * tonumber(ARGV[pairs_at]) or 0, 2 do
    if ARGV[j] == name then return ARGV[j + 1] end
  end
end

-- A run that is there gets the signals that came with a start, once: a pair 'signal <word>' marks it. 'late' where it
-- has ended.
local function deliver(id, final, records_at, records, pairs_at, now)
  local mark
  for j = pairs_at + 1, pairs_at + 2 * tonumber(ARGV[pairs_at]), 2 do
    if string.sub(ARGV[j], 1, 7) == 'signal ' then mark = ARGV[j] end
  end
  local key = TAG .. 'run:' .. id
  if not mark or redis.call('HEXISTS', key, mark) == 1 then return 'attached ' end
  if final then return 'late ' end
  redis.call('HSET', key, mark, '1')
  tell_late_timers(id, now)
  for j = records_at, records_at + records - 1 do
    tell_run(id, '', string.sub(ARGV[j], 1, -2) .. ',"at":"' .. iso(now) .. '"}', now)
  end
  return 'attached '
end

-- Starts the run `id`; records and pairs are places in ARGV (count 0: none), the records get the time. Known ids by
-- `policy`, unless this very start has made the run, as the pair 'made' says; `digest` tells the input of an id that
-- somebody chose from others ('' or nil: nobody did).
local finish_run
local function start_run(id, workflow, version, input, policy, records_at, records, pairs_at, now, digest)
  local key = TAG .. 'run:' .. id
  local had = redis.pcall('HMGET', key, 'state', 'made', 'attempt', 'generation', 'capability')
  if had.err then return 'unusable ' .. key end
  local state = had[1]
  if had[2] and had[2] == pair_of('made', pairs_at) then return 'ok' end
  local final = state == 'succeeded' or state == 'failed' or state == 'cancelled'
  if policy == 'again' then policy = final and had[5] == workflow and 'replace' or 'attach' end
  local stream = runs_of(workflow, version)
  if (not state or policy == 'replace') and not stream_kind(stream) then return 'unusable ' .. stream end
  -- How often it began anew: no question of a former one has the path of a later one.
  local former, generation
  if not state then
    -- Of a run whose head is gone: expired a moment before, or deleted by hand.
    former = lives(id)
    redis.call('DEL', TAG .. 'journal:' .. id, TAG .. 'large:' .. id, TAG .. 'chunks:run ' .. id)
  else
    if policy == 'fail' then return 'conflict ' .. state end
    if policy ~= 'replace' then
      local was = redis.call('HMGET', key, 'capability', 'input', 'version')
      if was[1] ~= workflow then return 'other workflow ' .. tostring(was[1]) end
      if was[3] and was[3] ~= tostring(version) then return 'other version ' .. was[3] end
      if digest and digest ~= '' and was[2] and was[2] ~= digest then return 'other input ' .. state end
      return (records > 0 and deliver(id, final, records_at, records, pairs_at, now) or 'attached ') .. state
    end
    if not final then
      local old = redis.call('HMGET', key, 'capability', 'version', 'entry')
      if old[1] ~= workflow then return 'other workflow ' .. tostring(old[1]) end
      ack_and_delete(runs_of(old[1], old[2]), {old[3] or nil})
      finish_run(id, 'cancelled', 'replaced by a new start', '1', now)
    end
    former = lives(id)
    generation = text((finite(had[4]) or 0) + 1)
    redis.call('DEL', key, TAG .. 'journal:' .. id, TAG .. 'large:' .. id, TAG .. 'chunks:run ' .. id)
    -- The fence only grows, also across a replacement.
    redis.call('HSET', key, 'attempt', had[3] or '0', 'generation', generation)
  end
  local at = iso(now)
  redis.call('HSET', key, 'state', 'queued', 'capability', workflow, 'version', version, 'started_at', at)
  append_journal(id, '{"what":"start","life":"' .. life_of(former, now) .. '",' ..
    (generation and '"generation":' .. generation .. ',' or '') .. '"workflow":"' .. workflow .. '","version":' ..
    version .. ',"typed":true,"input":' .. input .. ',"at":"' .. at .. '"}')
  for j = records_at, records_at + records - 1 do
    append_journal(id, string.sub(ARGV[j], 1, -2) .. ',"at":"' .. at .. '"}')
  end
  local times = {}
  if pairs_at > 0 then
    for j = pairs_at + 1, pairs_at + 2 * tonumber(ARGV[pairs_at]), 2 do
      local name, value = ARGV[j], ARGV[j + 1]
      if name == 'begins' or name == 'deadline' then
        local span = string.match(value, '^%+(.+)$')
        times[name] = span and now + tonumber(span) or tonumber(value)
        value = text(times[name])
        if span and name == 'begins' then redis.call('HSET', key, 'delay', span) end
      end
      redis.call('HSET', key, name, value)
    end
  end
  local begins = times.begins
  if times.deadline then soft('ZADD', TAG .. 'due', text(times.deadline), 'end ' .. id) end
  if digest and digest ~= '' then redis.call('HSET', key, 'input', digest) end
  note_started(id, stream)
  if begins and begins > now and soft('ZADD', TAG .. 'due', text(begins), 'wake ' .. id) then
    redis.call('HSET', key, 'state', 'parked')
    count_run(id, stream, nil, 'parked', now)
  else
    wake(id, workflow, version, now)
  end
  return 'ok'
end

-- Tells a parent what became of its child, if it has.
local function report(id, now)
  local r = redis.call('HMGET', TAG .. 'run:' .. id, 'state', 'parent', 'path', 'result', 'error', 'error_detail')
  if not r[2] then return end
  local final = r[1] == 'succeeded' or r[1] == 'failed' or r[1] == 'cancelled'
  for path in string.gmatch(final and r[3] or '', '%S+') do
    local open = soft('HGET', TAG .. 'run:' .. r[2], 'open ' .. path)
    if open and string.sub(open, 1, #id + 7) == 'child ' .. id .. ' ' then
      local record = outcome(path, r[1], r[1] == 'succeeded' and (r[4] or 'null') or r[5] or '', iso(now))
      tell_run(r[2], path, r[1] == 'failed' and r[6] and with_detail(record, '', r[6]) or record, now)
    end
  end
end

-- Takes back what an open command had set in motion.
local function release_command(id, path, target, now)
  local kind, rest = string.match(target, '^(%a+) ?(.*)$')
  if kind == 'timer' then
    soft('ZREM', TAG .. 'due', 'run ' .. id .. ' ' .. path)
  elseif kind == 'ask' then
    close_question(id, path, 'withdrawn', '', now)
  elseif kind == 'task' then
    -- Others may count on one that is unique or was debounced: it goes on.
    if not string.find(soft('HGET', TAG .. 'task:' .. rest, 'waiters') or '', 'run=', 1, true) then
      cancel_task(rest, 'its run', '3600000', now)
    end
  elseif kind == 'auction' then
    cancel_auction(rest, 'its run', now)
  elseif kind == 'vote' then
    -- The next one that comes to it closes it: no other outcome is possible from here on.
    if soft('HGET', TAG .. 'vote:' .. rest, 'state') == 'open' then
      redis.call('HSET', TAG .. 'vote:' .. rest, 'cancel', 'its run')
      soft('ZADD', TAG .. 'due', text(now), 'vote ' .. rest)
    end
  elseif kind == 'child' then
    local child, close = string.match(rest, '^(%S+) ?(%S*)')
    -- Another command of the same run may wait for it as well: it goes on until nobody does.
    local wanted = soft('HMGET', TAG .. 'run:' .. child, 'parent', 'path') or {}
    for other in string.gmatch(wanted[1] == id and wanted[2] or '', '%S+') do
      local open = other ~= path and redis.call('HGET', TAG .. 'run:' .. id, 'open ' .. other)
      if open and string.sub(open, 1, #child + 7) == 'child ' .. child .. ' ' then return end
    end
    if close == 'terminate' then
      local r = soft('HMGET', TAG .. 'run:' .. child, 'state', 'capability', 'version', 'entry') or {}
      if r[1] and r[1] ~= 'succeeded' and r[1] ~= 'failed' and r[1] ~= 'cancelled' then
        ack_and_delete(runs_of(r[2], r[3]), {r[4] or nil})
        finish_run(child, 'cancelled', 'terminated with its parent', '604800000', now)
      end
    elseif close ~= 'abandon' then
      tell_run(child, '', '{"what":"cancel","by":"its parent","at":"' .. iso(now) .. '"}', now)
    end
  end
end

-- Takes back everything that the run `id`, with the head `r`, had set in motion.
local function release_all(id, r, now)
  for name, target in pairs(r) do
    local path = string.match(name, '^open (.+)$')
    if path then
      redis.call('HDEL', TAG .. 'run:' .. id, name)
      release_command(id, path, target, now)
    end
  end
end

-- Children that nobody waits for stay with the run `id`, with the head `r`, when it goes on as new: each under a path
-- that no later command has.
local function keep_children(id, r, generation)
  for name, target in pairs(fields(redis.call('HGETALL', TAG .. 'run:' .. id))) do
    local path = string.match(name, '^open (.+)$')
    local child = path and string.match(target, '^child (%S+) %S* detached$')
    if child then
      r[name] = nil
      if string.sub(path, 1, 1) ~= '~' then
        local kept, paths = '~' .. generation .. '/' .. path, {}
        for word in string.gmatch(redis.call('HGET', TAG .. 'run:' .. child, 'path') or '', '%S+') do
          paths[#paths + 1] = word == path and kept or word
        end
        redis.call('HDEL', TAG .. 'run:' .. id, name)
        redis.call('HSET', TAG .. 'run:' .. id, 'open ' .. kept, target)
        redis.call('HSET', TAG .. 'run:' .. child, 'path', table.concat(paths, ' '))
      end
    end
  end
end

-- Answers an update of the run `id`, once: `state` is succeeded, with JSON, or failed, with a text. One that is left
-- `unanswered` may be asked again. The open ones stand in the head of the run, `update <id>`.
local function answer_update(id, update, state, value, now, unanswered)
  local name = 'update ' .. id .. '/' .. update
  redis.call('HDEL', TAG .. 'run:' .. id, 'update ' .. update)
  local r = soft('HMGET', key_of(name), 'state', 'waiters', 'asked') or {}
  if r[1] ~= 'open' then return end
  redis.call('HSET', key_of(name), 'state', state, state == 'succeeded' and 'result' or 'error', value)
  if unanswered then redis.call('HSET', key_of(name), 'unanswered', '1') end
  -- A webhook may send the same update again for days: it gets this answer.
  redis.call('PEXPIRE', key_of(name), r[3] and 259200000 or 3600000)
  notify_waiters(name, {waiters = r[2]}, state, value, now)
end

-- The open updates in the head `r` of the run `id` get no answer any more, but for those in `kept`.
local function fail_updates(id, r, why, kept, now)
  for name in pairs(r) do
    local update = string.match(name, '^update (.+)$')
    if update and not kept[update] then
      answer_update(id, update, 'failed', 'run ' .. id .. why, now, true)
    end
  end
end

-- Ends the run `id`: outcome, last journal record, what is still open, parent, waiters, retention (`keep`, in ms,
-- unless its start said otherwise).
finish_run = function(id, state, value, keep, now)
  local key = TAG .. 'run:' .. id
  local r = fields(redis.call('HGETALL', key))
  local at = iso(now)
  redis.call('HSET', key, 'state', state, state == 'succeeded' and 'result' or 'error', value, 'finished_at', at)
  count_run(id, runs_of(r.capability or '', r.version), r.state, state, now)
  append_journal(id, '{"what":"end","state":"' .. state .. '",' ..
    (state == 'succeeded' and '"result":' .. value or '"error":' .. cjson.encode(value)) ..
    (state == 'failed' and r.error_detail and ',"where":' .. cjson.encode(r.error_at) .. ',"detail":' ..
      cjson.encode(r.error_detail) or '') ..
    ',"at":"' .. at .. '"}')
  if r.begins then soft('ZREM', TAG .. 'due', 'wake ' .. id) end
  if r.deadline then soft('ZREM', TAG .. 'due', 'end ' .. id) end
  release_all(id, r, now)
  fail_updates(id, r, ' has ended without an answer', {}, now)
  if r.parent then report(id, now) end
  notify_waiters('run ' .. id, {waiters = r.waiters}, state, value, now)
  event('run.' .. state, 'run', id, 'workflow', r.capability, 'at', at)
  keep = finite(r.retention) and r.retention or keep
  redis.call('PEXPIRE', key, keep)
  redis.call('PEXPIRE', TAG .. 'journal:' .. id, keep)
  redis.call('PEXPIRE', TAG .. 'large:' .. id, keep)
end

-- Asks the run `id` to end. One that was started for later ends at once, since no line of it has run; so does one that
-- is `late`, and that no agent has claimed.
local function cancel_run(id, by, now, late)
  local record = '{"what":"cancel","by":' .. cjson.encode(by) .. ',"at":"' .. iso(now) .. '"}'
  local r = redis.call('HMGET', TAG .. 'run:' .. id, 'begins', 'agent', 'state', 'capability', 'version', 'entry')
  local unclaimed = late and not r[2] and (r[3] == 'queued' or r[3] == 'parked')
  if unclaimed or (finite(r[1]) or 0) > now then
    if r[3] == 'queued' then ack_and_delete(runs_of(r[4], r[5]), {r[6] or nil}) end
    append_journal(id, record)
    finish_run(id, 'cancelled', 'cancelled by ' .. by .. ' before it began', '604800000', now)
  else
    tell_run(id, '', record, now)
  end
end
