-- Run durations, failed local steps and uses of the run cache, for metrics. The fields are in
-- `{mesh}:tally:<workflow>`, and only increase.
-- Uses record_index

-- The inverse of `iso`. Returns nil for anything but a timestamp.
local function epoch_ms(stamp)
  local year, month, day, hour, minute, second, ms =
    string.match(stamp or '', '^(%d%d%d%d)%-(%d%d)%-(%d%d)T(%d%d):(%d%d):(%d%d)%.(%d%d%d)Z$')
  if not year then return nil end
  -- Count years from March, so that a leap day is the last day of its year.
  year, month = year - (tonumber(month) <= 2 and 1 or 0), (month + 9) % 12
  local days = year * 365 + math.floor(year / 4) - math.floor(year / 100) + math.floor(year / 400) +
    math.floor((153 * month + 2) / 5) + day - 719469
  return (((days * 24 + hour) * 60 + minute) * 60 + second) * 1000 + ms
end

-- Adds a run that ends `now` to its workflow's histogram. inspection/runs/run_statistics.py has the same bounds.
local function count_duration(head, now)
  local started = epoch_ms(head.started_at)
  if not started then return end
  local took, bucket = math.max(0, now - started), 'inf'
  for _, bound in ipairs({0.1, 0.5, 1, 5, 10, 30, 60, 300, 1800, 3600, 21600, 86400, 604800}) do
    if took <= bound * 1000 then
      bucket = string.format('%g', bound)
      break
    end
  end
  local tally = TAG .. 'tally:' .. versioned_name(head.capability, head.version)
  soft('HINCRBY', tally, 'duration_to_' .. bucket, '1')
  soft('HINCRBY', tally, 'duration_ms', text(took))
end

-- Adds to a counter of the run's workflow, and returns the counter's key.
local function count_for_workflow(id, field, count)
  local run = redis.call('HMGET', TAG .. 'run:' .. id, 'capability', 'version')
  local tally = TAG .. 'tally:' .. versioned_name(run[1], run[2])
  soft('HINCRBY', tally, field, count)
  return tally
end
