#!lua flags=allow-oom
-- Deletes runs, tasks, dead letters, votes and auctions in any state. Open work first ends as cancelled, which frees
-- its slots and notifies its waiters. Each run and task is noted in the erasure's hash, so that a repeated erasure
-- still finds its remaining data.
-- Uses streams, replies, deadlines, limits, buckets, statistics, tasks, auction_endings, run_cancellation, record_index
-- Uses archive_queue, archive_attempts, debounce_order, run_limits, run_line_checks, task_aliases, waiters
-- KEYS 1 prefix of the shard
-- ARGV 1 digest of the filter  2 number of headers in the filter, their fields, their values, then five values per
--      item: kind, ID, life, place and stamp (see erasure.selection.Item). The stamp is '?' if there was no record.
-- Returns {1 if open work was stopped or else 0, the numbers of the items that have changed and were kept, the notes as
--      a flat list}. A note is 'run <id> <life>' or 'task <id>', and the end of an archiver's lease or 0.
-- Called by erasure.erasure.Erasure._delete
local now = clock()
local notes_key, header_count = TAG .. 'started:~erase:' .. ARGV[1], tonumber(ARGV[2])
local header_names = {unpack(ARGV, 3, 2 + header_count)}
-- The limit key that equals the value of a single header is the customer's own.
local own_limit_key = header_count == 1 and ARGV[4]
local stopped, changed, notes = 0, {}, {}
local WHY = 'it was erased'

local function add_note(name, lease)
  lease = text(math.max(lease or 0, finite(redis.call('HGET', notes_key, name)) or 0))
  redis.call('HSET', notes_key, name, lease)
  notes[#notes + 1], notes[#notes + 2] = name, lease
end

-- Whether another run or task has taken the ID since the search, a debounced call has replaced the headers, or another
-- customer has joined the work.
local function has_changed(key, time_field, stamp)
  if redis.call('EXISTS', key) == 0 then return false end
  local parts = soft('HMGET', key, 'shared_by', time_field, unpack(header_names)) or {}
  if not parts[1] then table.remove(parts, 1) end
  for n = 1, #parts do parts[n] = parts[n] or '' end
  return table.concat(parts, ' ') ~= stamp
end

local function forget_record(kind, id)
  remove_from_index(kind, id)
  soft('ZREM', index_key(kind, 'expiry'), id)
end

-- Notes a run, and tells an archiver that is writing the queue member `member` to delete its object.
local function note_run(id, life, member, object)
  local lease_end = member and soft('ZSCORE', archive_queue(), member)
  if lease_end and redis.call('EXISTS', archive_state()) == 1 then
    redis.call('HSET', archive_state(), 'erased ' .. id .. ' ' .. life, text(now))
  end
  -- The search for lost runs remembers a key and a position, which contain IDs.
  local known = soft('HMGET', archive_state(), 'last', 'search') or {false}
  if known[1] == object or string.find(known[2] or '', '(' .. id .. ' ', 1, true) then start_search(object) end
  add_note('run ' .. id .. ' ' .. life, lease_end and finite(lease_end))
end

local function stop_run(id, head)
  stopped = 1
  for name, target in pairs(head) do
    -- Children are erased separately, and those of another customer keep running. A reopened child could never resume.
    local is_child = string.find(name, '^open ') and string.find(target, '^child ')
    if is_child and not string.find(name, '~reopened/') then redis.call('HDEL', TAG .. 'run:' .. id, name) end
  end
  -- The last argument keeps the names of unread signals out of the events.
  terminate_run(id, WHY, now, '1', {})
  soft('ZREM', TAG .. 'due', 'wake ' .. id)
end

local function erase_run(id, life)
  local key = TAG .. 'run:' .. id
  local head = fields(soft('HGETALL', key) or {})
  note_run(id, life, id)
  if head.state and index_group(head.state) == 'open' then stop_run(id, head) end
  -- A run that a release before 0.4 ended is still in its lines.
  if head.lines then leave_lines(id, now) end
  if head.key then forget_limit_key(head.key) end
  if head.parent then soft('HDEL', TAG .. 'run:' .. head.parent, 'keeps ' .. id) end
  if head.state then redis.call('DEL', TAG .. 'attached:' .. id) end
  redis.call('DEL', key, TAG .. 'journal:' .. id, TAG .. 'large:' .. id)
  soft('ZREM', archive_queue(), id)
  forget_attempts(id)
  forget_record('run', id)
end

-- Ends a running task without its agent, whose later writes are stale.
local function stop_task(id, task)
  ack_and_delete(lane_of(task), {task.entry})
  unwatch_deadline(id, task.deadline)
  count_tasks(task.capability, {'cancelled', 1}, now)
  if task.agent then post_mail(task.agent, 'task.cancel', 'cancel:' .. id, '{"task":"' .. id .. '"}', now) end
  notify_waiters(id, task, 'cancelled', WHY, now)
end

local function is_in_use(name, bucket, limit_key)
  for _, queue in ipairs(queues_of(name)) do
    if first_of(queue, limit_key) then return true end
  end
  return redis.call('EXISTS', TAG .. 'slots:' .. bucket) == 1
end

-- Removes the task's tickets, and the tokens of the customer's own key once no other task needs them.
local function leave_buckets(id, task)
  for name in names_of(gates_of(task.capability) or '') do
    local limit, bucket = limit_of(name), bucket_of(name, task)
    local tickets, queue = bucket_state(bucket).tickets, queue_of(task)
    if limit.each and task.key == own_limit_key and not is_in_use(name, bucket, key_in_line(task)) then
      redis.call('DEL', TAG .. 'rate:' .. bucket, TAG .. 'rate:~state:' .. bucket)
      soft('ZREM', TAG .. 'due', 'limit ' .. bucket)
      BUCKETS[bucket], FULL_AT[bucket] = nil, nil
    elseif tickets[queue] and tickets[queue].task == id then
      tickets[queue] = nil
      full_at(limit, bucket, now)
      save_bucket(bucket, now)
    end
  end
end

local function erase_task(id)
  local key = TAG .. 'task:' .. id
  local task = fields(soft('HGETALL', key) or {})
  add_note('task ' .. id)
  if task.state and task.capability then
    if task.state == 'running' then
      stopped = 1
      stop_task(id, task)
    elseif task.state == 'queued' or task.state == 'delayed' then
      stopped = 1
      -- Its proxy is erased too, so the task must not wait for it.
      redis.call('HDEL', key, 'proxy')
      cancel_task(id, 'an erasure', now)
    end
    -- A dead task can hold a slot too, and a succeeded task its unique key.
    left_running(id, task, true, now)
    leave_buckets(id, task)
    if unique_key_of(task.waiters) then ENDINGS.unique(id, unique_key_of(task.waiters), '', '', now) end
    expire_aliases(id, task.waiters, now, 0)
    if task.debounce then leave_debounce(id, now) end
    if (task.letter or '') ~= '' then soft('XDEL', TAG .. 'dead:' .. task.capability, task.letter) end
    redis.call('DEL', TAG .. 'attached:' .. id)
  end
  -- The end of a proxy would wake its original, which is erased first.
  soft('ZREM', TAG .. 'due', 'forwarded ' .. (is_proxy(task.waiters) or id))
  redis.call('DEL', key, TAG .. 'chunks:' .. id)
  forget_record('task', id)
end

local function erase_vote(id)
  local vote = soft('HMGET', TAG .. 'vote:' .. id, 'state', 'waiters') or {}
  if vote[1] == 'open' then notify_waiters('vote ' .. id, {waiters = vote[2]}, 'missing', '', now) end
  redis.call('DEL', TAG .. 'vote:' .. id, TAG .. 'ballots:' .. id, TAG .. 'vote-audit:' .. id)
  soft('ZREM', TAG .. 'votes', id)
  soft('ZREM', TAG .. 'due', 'vote ' .. id)
end

local function erase_auction(id)
  end_auction(id, 'cancelled', WHY, now)
  redis.call('DEL', TAG .. 'auction:' .. id, TAG .. 'bids:' .. id, TAG .. 'auction-audit:' .. id)
end

local first = 3 + 2 * header_count
for i = first, #ARGV, 5 do
  local kind, id, life, place, stamp = ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4]
  local time_field = kind == 'run' and 'started_at' or kind == 'task' and 'enqueued_at'
  if time_field and has_changed(TAG .. kind .. ':' .. id, time_field, stamp) then
    changed[#changed + 1] = math.floor((i - first) / 5) + 1
  elseif kind == 'run' then
    erase_run(id, life)
  elseif kind == 'task' then
    erase_task(id)
  elseif kind == 'archived' then
    note_run(id, life, nil, place)
  elseif kind == 'replaced' then
    note_run(id, life, 'replaced ' .. place)
    redis.call('DEL', TAG .. 'journal:' .. place, TAG .. 'large:' .. place)
    soft('ZREM', archive_queue(), 'replaced ' .. place)
    forget_attempts('replaced ' .. place)
  elseif kind == 'vote' then
    erase_vote(id)
  elseif kind == 'auction' then
    erase_auction(id)
  else
    local stream, entry = string.match(place, '^(.+) (%S+)$')
    ack_and_delete(TAG .. stream, {entry})
    if kind == 'letter' then add_note('task ' .. id) end
  end
end
return {stopped, changed, notes}
