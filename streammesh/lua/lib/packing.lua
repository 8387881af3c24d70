-- Decides when a journal is packed. See runs/packing/packer.py.
-- Uses record_index, run_statistics

-- Returns the ms until the journal of a run may be packed, which is negative if it is overdue. Returns nil if the run
-- has not succeeded, waits for the archive, or expires too soon. `ttl` is that of its record.
local function until_packing(id, ttl, now)
  local run = ttl > 0 and redis.pcall('HMGET', TAG .. 'run:' .. id, 'state', 'finished_at') or {}
  local finished = run[1] == 'succeeded' and epoch_ms(run[2])
  local wait = finished and finished + 3600000 - now
  return wait and math.max(wait, 0) + 60000 < ttl and wait or nil
end

-- Sets the next visit of index_sweep to an existing run, and returns whether the caller should pack its journal now.
-- Such a run is offered again at doubling intervals, until the `done` action of run_pack.
local function offer_for_packing(id, ttl, now)
  local wait, next_in = until_packing(id, ttl, now), ttl < 0 and 3600000 or ttl + 1
  if wait then next_in = math.min(next_in, wait > 0 and wait or math.max(-wait, 60000)) end
  redis.call('ZADD', index_key('run', 'expiry'), text(now + next_in), id)
  return wait and wait <= 0
end
