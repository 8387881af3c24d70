-- Who is told of a task before it has ended: the clients on its list of waiters, where one of them watches it.

-- Tells them of a new state or progress. The words 'auction', 'watched', and those with a '=' on that
-- list are no clients.
local function tell_watchers(id, waiters, what)
  if not waiters or not string.find(waiters, 'watched', 1, true) then return end
  for client in string.gmatch(waiters, '%S+') do
    if client ~= 'auction' and client ~= 'watched' and not string.find(client, '=', 1, true) then
      tell_client(client, id, 'nudge ' .. what)
    end
  end
end
