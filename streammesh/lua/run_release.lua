#!lua flags=allow-oom
-- Does the next piece of the work that ended runs have deferred (see lib/deferred_releases.lua).
-- Uses runs, child_retention, deferred_releases, questions, auction_endings
-- KEYS 1 prefix of the shard
-- ARGV none
-- Returns the number of entries that remain, or -1 if the next one is for run_retry_continue
-- Called by runs.run_store.Journal.finish_releases
local now = clock()
-- The other half of the budget is for the descendants of these children.
local entries = redis.call('LRANGE', releases_key(), '0', text(RELEASES.left / 2 - 1))
RELEASES.left = RELEASES.left - #entries
-- The holders of slots return to the end of the list until a piece has nothing else.
local count, only_holders = 0, true
for n, entry in ipairs(entries) do
  if string.sub(entry, 1, 6) == 'retry ' then break end
  count, only_holders = n, only_holders and string.sub(entry, -6) == ' ~last'
end
if not only_holders then collect_holders() end
for n = 1, count do
  local kind, id, subject, first, second = unpack(split_words(entries[n]))
  if kind == 'task' then
    cancel_in_turn(id, kind, subject, '', now)
  elseif kind == 'auction' then
    cancel_auction(subject, 'its run', now)
  elseif kind == 'ask' then
    close_question(id, subject, 'withdrawn', '', now)
  elseif kind == 'vote' then
    release_command(id, '', 'vote ' .. subject, now)
  elseif kind == 'keep' then
    retain_child(id, subject, tonumber(first), now)
  elseif subject and soft('HGET', TAG .. 'run:' .. subject, 'parent') == id then
    if kind == 'child' then
      release_command(id, '', 'child ' .. subject .. ' ' .. (first or ''), now)
    elseif kind == 'move' then
      move_child(subject, first, second)
      -- The child may have ended while its parent had it under another path.
      notify_parent(subject, now)
    end
  end
end
redis.call('LTRIM', releases_key(), text(count), '-1')
if not only_holders then
  RELEASES.deferred = redis.call('EXISTS', releases_key()) == 1
  release_holders(now)
end
return count < #entries and -1 or redis.call('LLEN', releases_key())
