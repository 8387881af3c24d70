"""Remembers how far this agent has compared the objects that the steps of each run take.

The comparison costs as much as copying the arguments. An agent's code never changes, so once for each step is enough.
"""

from __future__ import annotations

from collections import OrderedDict

from streammesh.runs.engine.replay_cursor import NOTHING_COMPARED, ReplayCursor

MAX_RUNS = 5_000


class ComparedRuns:
    """The positions of the runs that this agent has left most recently."""

    def __init__(self) -> None:
        self._positions: OrderedDict[str, tuple[str, int, int]] = OrderedDict()

    def position(self, id: str) -> tuple[str, int, int]:
        """Return the value for `ReplayCursor.compared`."""
        return self._positions.get(id, NOTHING_COMPARED)

    def remember(self, cursor: ReplayCursor) -> None:
        """Note that this agent has issued or compared the steps before the cursor."""
        self._positions[cursor.id] = cursor.start.life, cursor.start.generation, cursor.consumed
        self._positions.move_to_end(cursor.id)
        if len(self._positions) > MAX_RUNS:
            self._positions.popitem(last=False)
