#!lua flags=allow-oom
-- Returns the outcome of finished tasks, and adds the client to the waiters of unfinished tasks.
-- Uses waiters
-- KEYS 1 prefix of the shard  2 optionally, the client's reply stream
-- ARGV 1 client, or 'watched <client>' to be notified of every change  2.. IDs
-- Returns three values per ID: state ('missing' if there is no readable record), result, error. Then the
--      position of the reply stream, if that is given.
-- Called by tasks.results.Results._new_state_batcher and tasks.results.Results.watch
local replies, new_waiters = {}, {}
for waiter in string.gmatch(ARGV[1], '%S+') do new_waiters[#new_waiters + 1] = waiter end
local open_states = {queued = true, delayed = true, running = true, parked = true, paused = true, stuck = true,
  open = true, deciding = true, awarded = true, working = true}
for n = 2, #ARGV do
  local key = key_of(ARGV[n])
  local record = redis.pcall('HMGET', key, 'state', 'result', 'error', 'waiters')
  if open_states[record[1]] then
    local waiters = record[4]
    for _, waiter in ipairs(new_waiters) do
      if not has_waiter(waiters, waiter) then waiters = waiters and waiters .. ' ' .. waiter or waiter end
    end
    if waiters ~= record[4] then
      -- Keep about the newest thousand clients. Older clients have given up, or will find the outcome by polling.
      if #waiters > 32768 then
        local kept, latest = '', string.match(string.sub(waiters, -16384), '^%S*%s(.+)$')
        -- Waiters that are not clients never poll, so keep them all.
        for waiter in string.gmatch(string.sub(waiters, 1, -#latest - 1), '%S+') do
          if not is_client(waiter) then kept = kept .. waiter .. ' ' end
        end
        waiters = kept .. latest
      end
      redis.call('HSET', key, 'waiters', waiters)
    end
  end
  replies[#replies + 1] = record[1] or 'missing'
  replies[#replies + 1] = record[2] or ''
  replies[#replies + 1] = record[3] or ''
end
if KEYS[2] then replies[#replies + 1] = reply_position(KEYS[2]) end
return replies
