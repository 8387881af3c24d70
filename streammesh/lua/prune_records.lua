#!lua flags=allow-oom
-- Deletes finished runs or tasks that nothing needs, and estimates their size. It stops early after large records.
-- Uses pruning, archive_queue, journal, hash_encoding
-- KEYS 1 prefix of the shard
-- ARGV 1 run | task  2 '1' for a dry run, then two values per record: its ID, and '<state> <capability> <finished_at>'
-- Returns {verdict, bytes, 1 if it waits for the archive or else 0} for each record that was examined. The verdict
--      is 'ok' | 'changed' (the record is gone, was retried, or belongs to other work now) | a reason from
--      lib/pruning.lua. A record is deleted if the verdict is 'ok' and it does not wait.
-- Called by erasure.pruning.Pruning._decide
local kind, dry, now = ARGV[1], ARGV[2] == '1', clock()
local MAX_BYTES, SAMPLE = 2000000, 40
-- The overheads are those of Redis 7.
local KEY_BYTES, FIELD_BYTES, INDEX_ENTRY_BYTES, PIECE_BYTES = 150, 60, 130, 250000

local function record_bytes(id, flat)
  local bytes, compact, headers = 0, is_listpack(TAG .. kind .. ':' .. id, flat), 0
  for _, value in ipairs(flat) do
    bytes = bytes + #value + 2
    if string.sub(value, 1, 7) == 'header.' then headers = headers + 1 end
  end
  local entries = kind == 'run' and headers + 3 or headers > 0 and headers + 2 or 0
  return KEY_BYTES + #id + bytes + (compact and 0 or FIELD_BYTES * #flat / 2) + entries * (INDEX_ENTRY_BYTES + #id)
end

-- Extrapolates from the first records.
local function journal_bytes(id)
  local key, bytes = TAG .. 'journal:' .. id, 0
  local records = soft('LRANGE', key, 0, SAMPLE - 1) or {}
  for _, record in ipairs(records) do
    local _, size = large_of(record)
    bytes = bytes + #record + (tonumber(size) or 0) + 4
  end
  if #records == SAMPLE then bytes = bytes * redis.call('LLEN', key) / SAMPLE end
  return KEY_BYTES + #id + bytes
end

local function chunk_bytes(id)
  local key, bytes = TAG .. 'chunks:' .. (kind == 'run' and 'run ' or '') .. id, 0
  local entries = soft('XRANGE', key, '-', '+', 'COUNT', 4) or {}
  for _, entry in ipairs(entries) do bytes = bytes + #table.concat(entry[2]) end
  return entries[1] and 4 * KEY_BYTES + bytes * redis.call('XLEN', key) / #entries or 0
end

local function value_bytes(value)
  local key = TAG .. 'large:~' .. value .. ':pieces'
  local full = (soft('HLEN', key) or 0) - 1
  return full < 0 and 0 or full * PIECE_BYTES + #(redis.call('HGET', key, text(full)) or '')
end

-- Whether a run must be archived first. A run that the archive has missed is queued.
local function is_unarchived(id, head)
  if head.archive or redis.call('EXISTS', archive_state()) == 0 then return finite(head.archive) end
  if dry then return not is_excluded_from_archive(head.capability, head.version) end
  queue_if_missed(id, now)
  return redis.call('HGET', TAG .. 'run:' .. id, 'archive') ~= 'done'
end

local function prune(id, stamp)
  local flat = soft('HGETALL', TAG .. kind .. ':' .. id) or {}
  local record, bytes = fields(flat), record_bytes(id, flat)
  if stamp ~= (record.state or '') .. ' ' .. (record.capability or '') .. ' ' .. (record.finished_at or '') then
    return 'changed', bytes
  end
  local reason = (kind == 'run' and reason_to_keep_run or reason_to_keep_task)(id, record, now)
  local values = values_held(kind, id, record)
  bytes = bytes + chunk_bytes(id) + (kind == 'run' and journal_bytes(id) or 0)
  for _, value in ipairs(values) do bytes = bytes + value_bytes(value) end
  local unarchived = kind == 'run' and is_unarchived(id, record)
  if not (reason or unarchived or dry) then delete_finished(kind, id, record, values) end
  return reason or 'ok', bytes, unarchived
end

local reply, total = {}, 0
for i = 3, #ARGV, 2 do
  local verdict, bytes, unarchived = prune(ARGV[i], ARGV[i + 1])
  reply[#reply + 1] = {verdict, math.floor(bytes), unarchived and 1 or 0}
  total = total + bytes
  if total > MAX_BYTES then break end
end
return reply
