"""Draws the 24-hour chart as SVG paths on the server, so that the browser needs no chart library."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.inspection.task_statistics import ALL, SLOT, Slot, TaskStatistics
from streammesh.web.console import Console

#: The height in SVG units. Each bar is one unit wide.
HEIGHT = 60


@dataclass(frozen=True, slots=True)
class DayChart:
    """A stacked bar chart. `succeeded` and `others` are SVG paths, and `top` is the peak in tasks per second.

    `waited` and `ran` are the mean times in seconds for the latest interval that had tasks.
    """

    width: int
    succeeded: str
    others: str
    top: float
    count: int
    bad: int
    waited: float | None
    ran: float | None


async def day_chart(console: Console, capability: str = ALL) -> DayChart | None:
    """Return the chart for one capability or for all, or None if its data is still loading or empty."""
    if not console.past:
        # The mesh's clock is unknown until the first overview has been read.
        return None
    mesh = console.mesh
    statistics = TaskStatistics(mesh.store, mesh.keys)
    slots = await console.looks.soon(("day", capability), lambda: statistics.day(console.now, capability), 10.0)
    return drawn(slots or ())


def drawn(slots: Sequence[Slot]) -> DayChart | None:
    """Draw `slots`, which are sorted oldest first. Return None if no task ended in any of them."""
    top = max((slot.succeeded + slot.others for slot in slots), default=0)
    if not top:
        return None
    below = [slot.succeeded * HEIGHT / top for slot in slots]
    above = [slot.others * HEIGHT / top for slot in slots]
    busy = [slot for slot in slots if slot.ran is not None]
    return DayChart(
        len(slots),
        _bars(below, [0.0] * len(slots)),
        _bars(above, below),
        top / SLOT,
        sum(slot.succeeded for slot in slots),
        sum(slot.others for slot in slots),
        busy[-1].waited if busy else None,
        busy[-1].ran if busy else None,
    )


def _bars(heights: Sequence[float], offsets: Sequence[float]) -> str:
    """Draw the bars as one path. Non-zero bars are at least one unit high, so that they stay visible."""
    return "".join(
        f"M{n} {HEIGHT - offset:.1f}v{-max(1.0, height):.1f}h1v{max(1.0, height):.1f}z"
        for n, (height, offset) in enumerate(zip(heights, offsets, strict=True))
        if height
    )
