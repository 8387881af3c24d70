-- The end of an auction, however it comes: by its task, an operator, its run.
-- Uses streams, journal, replies, tasks

local AUCTION_ENDS = {done = true, failed = true, cancelled = true, expired = true, no_bids = true, all_refused = true}

-- How `name` did for a capability: works that went well and works in all, half as heavy an hour later.
local function history(capability, name, now)
  local said = soft('HGET', TAG .. 'history:' .. capability, name)
  local good, all, at = string.match(said or '', '^(%S+) (%S+) (%d+)$')
  if not good then return 0, 0 end
  local weight = 0.5 ^ (math.max(0, now - tonumber(at)) / 3600000)
  return tonumber(good) * weight, tonumber(all) * weight
end

-- Remembers how a work that `agent` had won ended.
local function remember_work(capability, agent, good, now)
  local name = string.gsub(agent, '%.%d+$', '')
  local well, all = history(capability, name, now)
  local key = TAG .. 'history:' .. capability
  soft('HSET', key, name, string.format('%.6f %.6f %.0f', well + (good and 1 or 0), all + 1, now))
  redis.call('PEXPIRE', key, 604800000)
end

-- Tells those whose bid did not win.
local function reject(id, winner, why, now)
  local flat = soft('HGETALL', TAG .. 'bids:' .. id) or {}
  for i = 1, #flat, 2 do
    if flat[i] ~= winner and string.find(flat[i + 1], '"kind":"bid"', 1, true) then
      post_mail(flat[i], 'auction.reject', id .. ':reject', '{"auction":"' .. id .. '","why":"' .. why .. '"}', now,
        'causation', id)
    end
  end
end

-- Ends the auction `id`, once. `state` is its task's or its own; `value` is JSON where the work succeeded, and text
-- else.
local function end_auction(id, state, value, now, reason)
  local key = TAG .. 'auction:' .. id
  local r = fields(soft('HGETALL', key) or {})
  if not r.state or AUCTION_ENDS[r.state] then return end
  local well = state == 'succeeded' or state == 'done'
  local word = well and 'done' or state == 'dead' and 'failed' or state
  local at = iso(now)
  if r.state == 'working' then
    if word ~= 'cancelled' then remember_work(r.capability, r.winner, well, now) end
  elseif r.state ~= 'queued' then
    reject(id, '', word, now)
  end
  redis.call('HSET', key, 'state', word, well and 'result' or 'error', value, 'finished_at', at)
  if reason then redis.call('HSET', key, 'reason', reason) end
  soft('XADD', TAG .. 'auction-audit:' .. id, 'MAXLEN', '~', 1000, '*', 'type', word, 'at', at)
  soft('ZREM', TAG .. 'due', 'auction ' .. id)
  soft('ZREM', TAG .. 'auctions', id)
  for _, kind in ipairs({'auction:', 'bids:', 'auction-audit:'}) do
    redis.call('PEXPIRE', TAG .. kind .. id, 3600000) end
  event('auction.ended', 'auction', id, 'capability', r.capability, 'state', word, 'agent', r.winner or '',
    'correlation',
    r.correlation, 'causation', id, 'at', at)
  if r.run then
    local record = outcome_of_task(id .. '/work', r.step, well and 'succeeded' or word, value, now)
    tell_run(r.run, r.step, record, now, 'auction ' .. id)
  end
  notify_waiters('auction ' .. id, {waiters = r.waiters}, word, value, now)
end

function ENDINGS.auction(...) return end_auction(...) end

-- Cancels the auction `id`: at once while nobody works on it, else as its task is cancelled.
-- Returns 'ok' | 'running <agent>' | 'closed <state>' | 'missing'
local function cancel_auction(id, by, now)
  local state = redis.call('HGET', TAG .. 'auction:' .. id, 'state')
  if not state then return 'missing' end
  if AUCTION_ENDS[state] then return 'closed ' .. state end
  if redis.call('EXISTS', TAG .. 'task:' .. id .. '/work') == 1 then
    return cancel_task(id .. '/work', by, '3600000', now) end
  end_auction(id, 'cancelled', 'cancelled by ' .. by, now)
  return 'ok'
end
