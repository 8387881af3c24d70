-- Ends auctions, whether through their task, an operator or their run.
-- Uses large_values
-- Uses streams, journal, replies, tasks

local AUCTION_ENDS = {done = true, failed = true, cancelled = true, expired = true, no_bids = true, all_refused = true}

-- Returns the number of successful and total tasks of the agent `name` for a capability, with a half-life of one hour.
local function history(capability, name, now)
  local stored = soft('HGET', TAG .. 'history:' .. capability, name)
  local successes, total, at = string.match(stored or '', '^(%S+) (%S+) (%d+)$')
  if not successes then return 0, 0 end
  local weight = 0.5 ^ (math.max(0, now - tonumber(at)) / 3600000)
  return tonumber(successes) * weight, tonumber(total) * weight
end

-- Records the outcome of work that `agent` won.
local function remember_work(capability, agent, succeeded, now)
  local name = string.gsub(agent, '%.%d+$', '')
  local successes, total = history(capability, name, now)
  local key = TAG .. 'history:' .. capability
  soft('HSET', key, name, string.format('%.6f %.6f %.0f', successes + (succeeded and 1 or 0), total + 1, now))
  redis.call('PEXPIRE', key, 604800000)
end

-- Notifies the losing bidders.
local function notify_losers(id, winner, why, now)
  local flat = soft('HGETALL', TAG .. 'bids:' .. id) or {}
  for i = 1, #flat, 2 do
    if flat[i] ~= winner and string.find(flat[i + 1], '"kind":"bid"', 1, true) then
      post_mail(flat[i], 'auction.reject', id .. ':reject', '{"auction":"' .. id .. '","why":"' .. why .. '"}', now,
        'causation', id)
    end
  end
end

-- Ends an auction, at most once. `state` is the state of its task or of the auction. `value` is JSON if the work
-- succeeded, otherwise an error message.
local function end_auction(id, state, value, now, reason)
  local key = TAG .. 'auction:' .. id
  local auction = fields(soft('HGETALL', key) or {})
  if not auction.state or AUCTION_ENDS[auction.state] then return end
  local succeeded = state == 'succeeded' or state == 'done'
  local final_state = succeeded and 'done' or state == 'dead' and 'failed' or state
  local at = iso(now)
  if auction.state == 'working' then
    if final_state ~= 'cancelled' then remember_work(auction.capability, auction.winner, succeeded, now) end
  elseif auction.state ~= 'queued' then
    notify_losers(id, '', final_state, now)
  end
  redis.call('HSET', key, 'state', final_state, succeeded and 'result' or 'error', value, 'finished_at', at)
  if succeeded then hold_value('auction', id, value) end
  if reason then redis.call('HSET', key, 'reason', reason) end
  soft('XADD', TAG .. 'auction-audit:' .. id, 'MAXLEN', '~', 1000, '*', 'type', final_state, 'at', at)
  soft('ZREM', TAG .. 'due', 'auction ' .. id)
  soft('ZREM', TAG .. 'auctions', id)
  for _, kind in ipairs({'auction:', 'bids:', 'auction-audit:'}) do
    redis.call('PEXPIRE', TAG .. kind .. id, 3600000)
  end
  event('auction.ended', 'auction', id, 'capability', auction.capability, 'state', final_state,
    'agent', auction.winner or '', 'correlation', auction.correlation, 'causation', id, 'at', at)
  if auction.run then
    -- The record keeps the state of the task, because a run takes 'failed' for a `Reject`.
    local record = outcome_of_task(id .. '/work', auction.step, succeeded and 'succeeded' or state, value, now)
    tell_run(auction.run, auction.step, record, now, 'auction ' .. id)
  end
  notify_waiters('auction ' .. id, {waiters = auction.waiters}, final_state, value, now)
end

function ENDINGS.auction(...) return end_auction(...) end

-- Cancels an auction. If it has a task, cancels the task, which then ends the auction.
-- Returns 'ok' | 'running <agent>' | 'closed <state>' | 'missing'
local function cancel_auction(id, by, now)
  local state = redis.call('HGET', TAG .. 'auction:' .. id, 'state')
  if not state then return 'missing' end
  if AUCTION_ENDS[state] then return 'closed ' .. state end
  if redis.call('EXISTS', TAG .. 'task:' .. id .. '/work') == 1 then
    return cancel_task(id .. '/work', by, now)
  end
  end_auction(id, 'cancelled', 'cancelled by ' .. by, now)
  return 'ok'
end
