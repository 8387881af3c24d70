#!lua flags=allow-oom
-- Tells what became of tasks, or puts the client on the list of those who will be told.
-- Uses replies
-- KEYS 1 prefix of the shard
-- ARGV 1 client, or 'watched <client>' where it is to be told of every change  2.. ids
-- Returns three for each: state ('missing' without a record that can be read), result, error
-- Called by tasks.results.Results._new_state_batcher and tasks.results.Results.watch
local out, words = {}, {}
for word in string.gmatch(ARGV[1], '%S+') do words[#words + 1] = word end
local open_states = {queued = true, delayed = true, running = true, parked = true, paused = true, stuck = true,
  open = true, deciding = true, awarded = true, working = true}
for n = 2, #ARGV do
  local key = key_of(ARGV[n])
  local r = redis.pcall('HMGET', key, 'state', 'result', 'error', 'waiters')
  if open_states[r[1]] then
    local waiters = r[4]
    for _, word in ipairs(words) do
      if not string.find(' ' .. (waiters or '') .. ' ', ' ' .. word .. ' ', 1, true) then
        waiters = waiters and waiters .. ' ' .. word or word
      end
    end
    if waiters ~= r[4] then
      -- The latest thousand or so: whoever gave up long ago need not be told, and others look for themselves now and
      -- then.
      if #waiters > 32768 then
        local kept = string.find(' ' .. waiters .. ' ', ' auction ', 1, true) and 'auction ' or ''
        local latest = string.match(string.sub(waiters, -16384), '^%S*%s(.+)$')
        -- Those that are no clients look for nothing themselves.
        for word in string.gmatch(string.sub(waiters, 1, -#latest - 1), '%S+=%S+') do kept = kept .. word .. ' ' end
        waiters = kept .. latest
      end
      redis.call('HSET', key, 'waiters', waiters)
    end
  end
  out[#out + 1] = r[1] or 'missing'
  out[#out + 1] = r[2] or ''
  out[#out + 1] = r[3] or ''
end
return out
