-- The budget for ending runs in one script. The remaining work waits in a list, which `run_release` empties in pieces.
-- The caller that ended the run does that immediately. If the caller dies, any agent's sweep does it. The steps of a
-- wide retry wait in the same list.
--
-- An entry is `<kind> <run> <arguments>`. The run's `releasing` field keeps a later generation, life or retry of the
-- run from reusing the IDs of its tasks and children until the list is empty.
--
-- Work that holds a slot is cancelled last, because its slot would go to work that is not cancelled yet. Its entry ends
-- with `~last`.

-- How many more commands and children this script may release or update, and whether it has deferred any.
-- `holders` collects the work to cancel last.
local RELEASES = {left = 400, deferred = false}

local function releases_key() return TAG .. 'started:~releases' end

local function may_release_now()
  RELEASES.left = RELEASES.left - 1
  return RELEASES.left >= 0
end

-- Calls `send` with the `values` as its arguments, in batches that Lua can unpack.
local function in_batches(values, send)
  for from = 1, #values, 1000 do send(unpack(values, from, math.min(from + 999, #values))) end
end

local function defer_releases(id, entries)
  if #entries == 0 then return end
  in_batches(entries, function(...) soft('RPUSH', releases_key(), ...) end)
  local key = TAG .. 'run:' .. id
  if redis.call('EXISTS', key) == 1 then redis.call('HSET', key, 'releasing', '1') end
  RELEASES.deferred = true
end

-- Starts to collect the holders of slots. Returns true if the caller is the outermost, and must call `release_holders`.
local function collect_holders()
  if RELEASES.holders then return false end
  RELEASES.holders = {}
  return true
end
