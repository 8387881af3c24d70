-- Opens the record `{mesh}:update:<run>/<id>`, by which a resent update joins the first. `answer_update` closes it.

-- `digest` is that of the update's name and arguments, if the caller may send the update again.
local function open_update(id, update, life, digest)
  local key = key_of('update ' .. id .. '/' .. update)
  redis.call('DEL', key)
  redis.call('HSET', key, 'state', 'open', 'life', life)
  if digest and digest ~= '' then redis.call('HSET', key, 'asked', digest) end
  redis.call('PEXPIRE', key, 604800000)
  redis.call('HSET', TAG .. 'run:' .. id, 'update ' .. update, '1')
end

-- Opens the updates that a retry or fork continues, unless a success is stored. `digests` has them by ID.
-- The replay repeats a failure, unless it came from a step that now runs again.
local function reopen_updates(id, life, digests)
  for update, digest in pairs(digests) do
    local record = soft('HMGET', key_of('update ' .. id .. '/' .. update), 'state', 'life', 'asked') or {}
    if not record[1] or (record[2] or life) ~= life then
      open_update(id, update, life, digest)
    elseif record[1] == 'failed' then
      open_update(id, update, life, record[3])
    end
  end
end
