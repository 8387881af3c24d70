-- Tells the two encodings of a hash apart, for memory estimates.

-- Returns whether a hash with the fields and values `flat` is a listpack. That depends on `hash-max-listpack-value`.
-- A user who may not ask gets the answer for the default setting.
local function is_listpack(key, flat)
  -- A denied call would appear in the ACL log. The `redis` of lib/core.lua lacks this function.
  local known, may_ask = pcall(_G.redis.acl_check_cmd, 'OBJECT', 'ENCODING', key)
  local encoding = known and may_ask and try('OBJECT', 'ENCODING', key)
  if type(encoding) == 'string' then return encoding == 'listpack' end
  for _, item in ipairs(flat) do
    if #item > 64 then return false end
  end
  return #flat <= 256
end
