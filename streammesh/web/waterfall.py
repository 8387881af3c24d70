"""Lays out a run's steps as bars on a timeline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.inspection.run_history import Step

#: Widths are in SVG units.
WIDTH = 1000
MIN_BAR_WIDTH = 4
AXIS_TICKS = 5
_OPEN = frozenset(("queued", "delayed", "running", "waiting", "parked", "begun"))


@dataclass(frozen=True, slots=True)
class Bar:
    """A step's position. `width` is 0 if its times are unknown. `since` is its offset from the start in seconds."""

    step: Step
    x: int
    width: int
    since: float | None
    seconds: float | None
    is_open: bool


@dataclass(frozen=True, slots=True)
class Waterfall:
    """The bars in journal order, and the axis ticks in seconds."""

    bars: tuple[Bar, ...]
    marks: tuple[float, ...]


def waterfall(steps: Sequence[Step], began: float | None, until: float) -> Waterfall:
    """Lay out `steps` between the run's start `began` and its end or the current time `until`, both in ms."""
    times = [at for step in steps for at in (step.began, step.ended) if at is not None]
    first = min([*times, began if began is not None else until])
    span = max(1.0, max([until, *(at for at in times if at <= until)]) - first)

    def bar(step: Step) -> Bar:
        is_open = step.state in _OPEN
        start = step.began if step.began is not None else step.ended
        end = until if is_open else step.ended
        if start is None:
            return Bar(step, 0, 0, None, None, is_open)
        end = max(start, end if end is not None else start)
        x = min(WIDTH - MIN_BAR_WIDTH, round((start - first) / span * WIDTH))
        width = min(WIDTH - x, max(MIN_BAR_WIDTH, round((end - start) / span * WIDTH)))
        return Bar(step, x, width, (start - first) / 1000, (end - start) / 1000, is_open)

    return Waterfall(tuple(map(bar, steps)), tuple(span / 1000 * n / (AXIS_TICKS - 1) for n in range(AXIS_TICKS)))
