-- The identity of a task, from which agents derive its idempotency key (see wire/work_key.py).
-- A claim reads a stored `identity` only if the entry has more than four fields, so such a task gets `capability`.

-- Returns the identity of the task `id`. The other arguments are its fields `identity`, `enqueued_at` and `step`.
-- An ID is free again once its record has expired, so the enqueue time is part of the identity. That does not apply to
-- the IDs that the mesh derives: they never name other work, and a retried run enqueues its step again under the same
-- ID. Must match agent.claiming.claimed_entry.task_identity.
local function task_identity(id, stored, enqueued_at, step)
  if stored then return stored end
  return (step or string.find(id, '~', 1, true)) and id or id .. ' ' .. (enqueued_at or '')
end
