"""Draws the chart of finished tasks as SVG paths on the server, so that the browser needs no chart library."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from starlette.requests import Request

from streammesh.inspection.task_statistics import ALL, FINE_SLOT, SLOT, Slot, TaskStatistics
from streammesh.web.console import Console

#: The height in SVG units. Each interval is one unit wide.
HEIGHT = 60
BAR_WIDTH = 0.85


@dataclass(frozen=True, slots=True)
class Period:
    """A period that the chart can show, as `count` intervals of `interval` seconds."""

    label: str
    interval: int
    count: int
    ticks: tuple[str, ...]


PERIODS = {
    "15m": Period("15 minutes", FINE_SLOT, 30, ("15 min ago", "10 min", "5 min")),
    "1h": Period("hour", FINE_SLOT, 120, ("1 h ago", "30 min")),
    "24h": Period("24 hours", SLOT, 288, ("24 h ago", "12 h")),
}


@dataclass(frozen=True, slots=True)
class TaskChart:
    """A stacked bar chart. `succeeded` and `others` are SVG paths, and `top` is the peak in tasks per second.

    `waited` and `ran` are the mean times in seconds for the latest interval that had tasks.
    """

    periods: ClassVar[Mapping[str, Period]] = PERIODS

    period: Period
    width: int
    succeeded: str
    others: str
    top: float
    count: int
    bad: int
    waited: float | None
    ran: float | None


async def task_chart(console: Console, request: Request, capability: str = ALL) -> TaskChart | None:
    """Return the chart for one capability or for all, or None if its data is still loading."""
    period = PERIODS.get(request.query_params.get("period", ""), PERIODS["24h"])
    if not console.past:
        # The mesh's clock is unknown until the first overview has been read.
        await console.overview()
    statistics = TaskStatistics(console.mesh.store, console.mesh.keys)
    slots = await console.looks.soon(
        ("chart", capability, period),
        lambda: statistics.history(console.now, capability, period.interval, period.count),
        10.0 if period.interval == SLOT else 4.0,
    )
    return drawn(slots, period) if slots else None


def drawn(slots: Sequence[Slot], period: Period) -> TaskChart:
    """Draw `slots`, which are sorted oldest first."""
    top = max(slot.succeeded + slot.others for slot in slots)
    # Leave room for the minimum height of a few failures on the tallest bar.
    scale = (HEIGHT - 1) / (top or 1)
    below = [slot.succeeded * scale for slot in slots]
    above = [slot.others * scale for slot in slots]
    busy = [slot for slot in slots if slot.ran is not None]
    return TaskChart(
        period,
        len(slots),
        _bars(below, [0.0] * len(slots)),
        _bars(above, below),
        top / period.interval,
        sum(slot.succeeded for slot in slots),
        sum(slot.others for slot in slots),
        busy[-1].waited if busy else None,
        busy[-1].ran if busy else None,
    )


def _bars(heights: Sequence[float], offsets: Sequence[float]) -> str:
    """Draw the bars as one path. Non-zero bars are at least one unit high, so that they stay visible."""
    return "".join(
        f"M{n} {HEIGHT - offset:.1f}v{-max(1.0, height):.1f}h{BAR_WIDTH}v{max(1.0, height):.1f}z"
        for n, (height, offset) in enumerate(zip(heights, offsets, strict=True))
        if height
    )
