-- Finds the questions in `{mesh}:asks` by their recipient. The index holds digests and times, so erasure can skip it.
-- It is one sorted set in byte order, with two entries per question:
--   r<recipient><time><question>  and  t<time><question><recipient>
-- The questions of release 0.7 have no entries. So writers index in order of time and leave no gap before the
-- newest entry, and readers use the index only if it also has all later questions.

local function question_index() return TAG .. 'started:~question:to' end
local function short_digest(value) return string.sub(redis.sha1hex(value), 1, 16) end
local function padded_ms(ms) return string.format('%015.0f', tonumber(ms)) end

-- Returns the index entries from the prefix `first` to the prefix `last`.
local function entries_between(first, last, ...)
  local entries = try('ZRANGE', question_index(), '[' .. first, '(' .. last .. '~', 'BYLEX', ...)
  return entries.err and {} or entries
end

local function indexed_until()
  return tonumber(string.sub(try('ZRANGE', question_index(), '-1', '-1')[1] or '', 2, 16)) or 0
end

-- Returns how many more questions the index has than `{mesh}:asks`, or nil if that is unknown.
local function index_surplus()
  local entries, listed = try('ZCOUNT', question_index(), '-inf', '+inf'), try('ZCOUNT', TAG .. 'asks', '-inf', '+inf')
  return type(entries) == 'number' and type(listed) == 'number' and entries / 2 - listed or nil
end

-- Indexes a listed question. If it is newer than the index, indexes the next questions in order of time instead.
local function index_question(member, since)
  local newest, flat = indexed_until(), {member, since}
  if tonumber(since) > newest then
    flat = soft('ZRANGE', TAG .. 'asks', text(newest), text(newest), 'BYSCORE', 'WITHSCORES') or {}
    local later = soft('ZRANGE', TAG .. 'asks', '(' .. text(newest), since, 'BYSCORE', 'LIMIT', '0', '20', 'WITHSCORES')
    for _, item in ipairs(later or {}) do flat[#flat + 1] = item end
  end
  for i = 1, #flat, 2 do
    local id, path = string.match(flat[i], '^(.-) ?(%S*)$')
    local open = try('HGET', TAG .. 'run:' .. id, 'open ' .. path)
    local readable, body = pcall(cjson.decode, type(open) == 'string' and string.match(open, '{.*') or '')
    local to = short_digest(readable and tostring(body.to) or '')
    local place = padded_ms(flat[i + 1]) .. short_digest(flat[i])
    soft('ZADD', question_index(), '0', 'r' .. to .. place, '0', 't' .. place .. to)
  end
  -- Audits renew this, so it only removes an index that is unused after a rollback.
  soft('PEXPIRE', question_index(), '604800000')
end

local function unindex_question(member, since)
  local place = padded_ms(since) .. short_digest(member)
  for _, entry in ipairs(entries_between('t' .. place, 't' .. place)) do
    soft('ZREM', question_index(), entry, 'r' .. string.sub(entry, -16) .. place)
  end
end

-- Returns the questions that were asked at `ms` and have (or lack) an index entry that starts with `prefix`.
local function questions_at(ms, prefix, indexed)
  local known, found, start = {}, {}, prefix .. padded_ms(ms)
  for _, entry in ipairs(entries_between(start, start)) do known[string.sub(entry, #start + 1, #start + 16)] = true end
  for _, member in ipairs(try('ZRANGE', TAG .. 'asks', text(ms), text(ms), 'BYSCORE')) do
    if (known[short_digest(member)] or false) == indexed then found[#found + 1] = member end
  end
  return found
end

local function has_newest_questions()
  local newest = try('ZRANGE', TAG .. 'asks', '-1', '-1', 'WITHSCORES')[2]
  return not (newest and questions_at(tonumber(newest), 't', false)[1])
end

-- Lists about `most` questions that were asked after the time `after`. A page ends with a whole millisecond, so the
-- next one skips nothing. The page may include other recipients than `to`, which is optional.
-- Returns the time after which the next page starts ('' if there is none), and a flat list of questions and times.
local function page_of_questions(after, most, to)
  if to and index_surplus() == 0 and has_newest_questions() then
    local prefix, flat, last = 'r' .. short_digest(to), {}, nil
    local entries = entries_between(prefix .. padded_ms(after + 1), prefix, 'LIMIT', '0', most)
    for _, entry in ipairs(entries) do
      local ms = tonumber(string.sub(entry, 18, 32))
      for _, member in ipairs(ms ~= last and questions_at(ms, prefix, true) or {}) do
        flat[#flat + 1], flat[#flat + 2] = member, text(ms)
      end
      last = ms
    end
    return {#entries < tonumber(most) and '' or text(last), flat}
  end
  local skipped = to and '499' or text(most - 1)
  local last = try('ZRANGE', TAG .. 'asks', '(' .. after, '+inf', 'BYSCORE', 'LIMIT', skipped, '1', 'WITHSCORES')[2]
  local flat = redis.pcall('ZRANGE', TAG .. 'asks', '(' .. after, last or '+inf', 'BYSCORE', 'WITHSCORES')
  return {last or '', flat.err and {} or flat}
end
