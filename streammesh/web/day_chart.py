"""The chart of the last day: bars of five minutes, drawn here, so that a browser needs nothing else for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.inspection.task_statistics import ALL, SLOT, Slot, TaskStatistics
from streammesh.web.console import Console

#: The height of the drawing; it is as wide as it has bars.
HEIGHT = 60


@dataclass(frozen=True, slots=True)
class DayChart:
    """``succeeded`` and ``others`` are paths of an SVG, one on top of the other; ``top`` is the highest bar, in tasks a
    second. ``waited`` and ``ran``: means of the last five minutes that had a task, in seconds."""

    width: int
    succeeded: str
    others: str
    top: float
    count: int
    bad: int
    waited: float | None
    ran: float | None


async def day_chart(console: Console, capability: str = ALL) -> DayChart | None:
    """That of a capability, or of all; None as long as it is being read, and where nothing was done in a day."""
    if not console.past:
        # The hours are those of the mesh's clock, which the first overview tells.
        return None
    mesh = console.mesh
    statistics = TaskStatistics(mesh.store, mesh.keys)
    slots = await console.looks.soon(("day", capability), lambda: statistics.day(console.now, capability), 10.0)
    return drawn(slots or ())


def drawn(slots: Sequence[Slot]) -> DayChart | None:
    """The chart of ``slots``, oldest first; None where none has a task."""
    top = max((one.succeeded + one.others for one in slots), default=0)
    if not top:
        return None
    below = [one.succeeded * HEIGHT / top for one in slots]
    above = [one.others * HEIGHT / top for one in slots]
    busy = [one for one in slots if one.ran is not None]
    return DayChart(
        len(slots),
        _bars(below, [0.0] * len(slots)),
        _bars(above, below),
        top / SLOT,
        sum(one.succeeded for one in slots),
        sum(one.others for one in slots),
        busy[-1].waited if busy else None,
        busy[-1].ran if busy else None,
    )


def _bars(heights: Sequence[float], floors: Sequence[float]) -> str:
    """Bars as one path; the lowest that is not 0 can still be seen."""
    return "".join(
        f"M{n} {HEIGHT - floor:.1f}v{-max(1.0, height):.1f}h1v{max(1.0, height):.1f}z"
        for n, (height, floor) in enumerate(zip(heights, floors, strict=True))
        if height
    )
