-- Helpers for listings, which merge the newest items of many streams and lists with as few reads as possible.

-- The keys that were found to have the wrong type.
local wrong_type_keys = {}

-- Runs a read command. Returns nil if the key has the wrong type or the command fails.
local function see(command, key, ...)
  local got = try(command, key, ...)
  if type(got) ~= 'table' or not got.err then return got end
  got = check_permissions(got, command, key, ...)
  if string.find(tostring(got.err), 'wrong kind of value', 1, true) then
    wrong_type_keys[command == 'XINFO' and (...) or key] = true
  end
  return nil
end

-- Merges `sources`, newest first, and passes each item to `take` until it returns true. A source is a function that
-- returns its next item and that item's time, or nil when it is exhausted.
local function newest_first(sources, take)
  local heap, size = {}, 0
  local function sink(n)
    while 2 * n <= size do
      local child = 2 * n
      if child < size and heap[child + 1].at > heap[child].at then child = child + 1 end
      if heap[n].at >= heap[child].at then return end
      heap[n], heap[child] = heap[child], heap[n]
      n = child
    end
  end
  for _, source in ipairs(sources) do
    local item, at = source()
    if item then
      size = size + 1
      heap[size] = {item = item, at = at, source = source}
    end
  end
  for n = math.floor(size / 2), 1, -1 do sink(n) end
  while size > 0 do
    local top = heap[1]
    if take(top.item) then return end
    top.item, top.at = top.source()
    if not top.item then
      heap[1], heap[size] = heap[size], nil
      size = size - 1
    end
    sink(1)
  end
end

-- Iterates over a list from its end.
local function ids_of_list(key)
  -- Start with a small page, because most lists contribute only their newest item.
  local page, at, to, count = {}, 0, -1, 1
  return function()
    if at == 0 then
      count = math.min(4 * count, 64)
      page, to = see('LRANGE', key, to - count + 1, to) or {}, to - count
      at = #page
      if at == 0 then return nil end
    end
    at = at - 1
    return page[at + 1]
  end
end

-- Iterates over the stream entries after `last`, newest first.
local function entries_of_stream(key, last)
  -- Start with a small page, because most streams contribute only their newest entry.
  local page, at, to, count = {}, 0, '+', 2
  return function()
    if at == #page then
      count = math.min(2 * count, 64)
      page, at = to and see('XREVRANGE', key, to, '(' .. last, 'COUNT', count) or {}, 0
      to = #page == count and '(' .. page[count][1]
      if #page == 0 then return nil end
    end
    at = at + 1
    return page[at]
  end
end

-- Returns the ID prefix for entries added to `stream` by a plain XADD. Must match names.raw_tag.
local function raw_word(stream)
  local shard = string.match(TAG, '/(%d+)%a*}')
  return 'r' .. string.sub(redis.sha1hex(stream), 1, 4) .. (shard and '.' .. shard or '')
end

-- Returns up to `most` members of a set, and the set's size.
local function some_members(key, most)
  local size = see('SCARD', key) or 0
  return size <= most and see('SMEMBERS', key) or see('SRANDMEMBER', key, most) or {}, size
end

-- Returns a source of records. `next_id` returns the next ID, and fallback fields if the record may not exist yet.
-- `names` are the fields to read, starting with the state and the time. All sources of a listing share `budget`. Many
-- missing records in a row mean that the remaining ones have expired.
local function records_of(next_id, prefix, names, seen, budget)
  return function()
    local missing = 0
    while budget[1] > 0 and missing < 50 do
      local id, fallback = next_id()
      if not id then return nil end
      if not seen[id] then
        seen[id], budget[1] = true, budget[1] - 1
        local record = see('HMGET', prefix .. id, unpack(names)) or {}
        if not record[1] then record = fallback or {} end
        if record[1] then return {id, record}, record[2] or '' end
        missing = missing + 1
      end
    end
    return nil
  end
end

-- Returns whether `record` has all of `query.headers`. Its header values follow its first four fields.
local function has_headers(query, record)
  for n = 1, #query.headers, 2 do
    if record[4 + (n + 1) / 2] ~= query.headers[n + 1] then return false end
  end
  return true
end

-- Returns the ID and the fields `names` of an item from `records_of`, or its fallback fields if it has no record.
local function read_row(prefix, item, names)
  local record = #names > 4 and see('HMGET', prefix .. item[1], unpack(names)) or {}
  return {item[1], unpack(record[1] and record or item[2], 1, #names)}
end
