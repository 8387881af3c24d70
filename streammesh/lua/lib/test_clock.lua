-- Adds the test clock's offset to TIME. Linked after core, and only for a mesh under test.

local call = redis.call
function redis.call(command, ...)
  local got = call(command, ...)
  if command ~= 'TIME' then return got end
  local ms = got[1] * 1000 + math.floor(got[2] / 1000) + (tonumber(call('GET', TAG .. 'clock')) or 0)
  return {math.floor(ms / 1000), ms % 1000 * 1000}
end
