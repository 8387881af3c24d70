-- Finds the changes that earlier releases and `streammesh migrate` made without updating the run indexes.
-- Uses newest_entries
--
-- Every release appends a new run to `started:<workflow>`, and counts a finished run in `tally:<workflow>`. These
-- fields of the tally record how much of that is indexed:
--   indexed_starts  the length of the leading part of the list whose runs are all indexed
--   indexed_first   the list's first ID at that time. Another first ID means that the list has been trimmed since.
--   indexed_last    the last ID that the sweep indexed, which locates the leading part after a trim
--   indexed_ends    the number of finished runs that have left the open index

-- Returns a table with the list's `length`, its `first` ID, the offset `from` which runs may be unindexed, whether
-- unindexed runs may have been `trimmed` off, and the number of unindexed `ends`.
local function index_gap(workflow)
  local list = TAG .. 'started:' .. workflow
  local tally = see('HMGET', TAG .. 'tally:' .. workflow, 'indexed_starts', 'indexed_first', 'indexed_last',
    'indexed_ends', 'succeeded', 'failed', 'cancelled') or {}
  local gap = {length = see('LLEN', list) or 0, first = (see('LRANGE', list, 0, 0) or {})[1], from = finite(tally[1]),
    ends = (finite(tally[5]) or 0) + (finite(tally[6]) or 0) + (finite(tally[7]) or 0) - (finite(tally[4]) or 0)}
  if gap.from and gap.from >= 0 and gap.from <= gap.length and gap.first == tally[2] then return gap end
  -- A trim leaves 5,000 IDs.
  gap.from, gap.trimmed, gap.moved = 0, gap.length >= 5000, gap.length > 0
  for n, id in ipairs(gap.trimmed and tally[3] and see('LRANGE', list, 0, -1) or {}) do
    if id == tally[3] then
      gap.from, gap.trimmed = n, false
      break
    end
  end
  return gap
end
