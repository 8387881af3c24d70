-- Lists for people who look: the newest of many streams and lists, of which as few are read as it takes.

-- Keys that hold another type than they should.
local odd = {}

-- A read; nothing where its key has another type, or is not there.
local function see(command, key, ...)
  local got = try(command, key, ...)
  if type(got) ~= 'table' or not got.err then return got end
  got = check_permissions(got, command, key, ...)
  if string.find(tostring(got.err), 'wrong kind of value', 1, true) then
    odd[command == 'XINFO' and (...) or key] = true
  end
  return nil
end

-- Gives `take` the items of many sources, the newest first, until it returns true. A source is a function that returns
-- its next item and the time of it, and nothing where it has none left.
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

-- The ids of a list, from its end.
local function ids_of_list(key)
  -- Few at first: of most lists none but the newest is wanted.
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

-- The entries of a stream after `last`, from its end.
local function entries_of_stream(key, last)
  -- Few at first: of most streams none but the newest is wanted.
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

-- The first word of the ids of entries that somebody added to `stream` by hand; as names.raw_tag says.
local function raw_word(stream)
  local shard = string.match(TAG, '/(%d+)%a*}')
  return 'r' .. string.sub(redis.sha1hex(stream), 1, 4) .. (shard and '.' .. shard or '')
end

-- The members of a set, at most `most` of them; and how many there are.
local function some_members(key, most)
  local size = see('SCARD', key) or 0
  return size <= most and see('SMEMBERS', key) or see('SRANDMEMBER', key, most) or {}, size
end

-- A source of records. `next_id` returns the next id, and for one that may have none yet what is known of it; `names`
-- are the fields that are read, of which the first has to be there, and the second is the time. `left` counts down over
-- all sources of a list. One that finds nothing again and again has come to what is not kept any more.
local function records_of(next_id, prefix, names, had, left)
  return function()
    local missing = 0
    while left[1] > 0 and missing < 50 do
      local id, made = next_id()
      if not id then return nil end
      if not had[id] then
        had[id], left[1] = true, left[1] - 1
        local r = see('HMGET', prefix .. id, unpack(names)) or {}
        if not r[1] then r = made or {} end
        if r[1] then return {id, r}, r[2] or '' end
        missing = missing + 1
      end
    end
    return nil
  end
end

-- Whether the record `r`, read with the names in `a.headers` after the four first fields, has all these headers.
local function has_headers(a, r)
  for n = 1, #a.headers, 2 do
    if r[4 + (n + 1) / 2] ~= a.headers[n + 1] then return false end
  end
  return true
end

-- The id and the `names` of an item of records_of; of one that has no record yet, what is known.
local function read_row(prefix, item, names)
  local r = #names > 4 and see('HMGET', prefix .. item[1], unpack(names)) or {}
  return {item[1], unpack(r[1] and r or item[2], 1, #names)}
end
