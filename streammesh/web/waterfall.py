"""A run as a waterfall: each step a bar on one line of time. Pure: numbers in, numbers out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.inspection.run_history import Step

#: The width of the line of time, in units of the drawing, and of the smallest bar that can be seen.
WIDTH = 1000
THINNEST = 4
#: The marks under the line.
MARKS = 5
_OPEN = frozenset(("queued", "delayed", "running", "waiting", "parked", "begun"))


@dataclass(frozen=True, slots=True)
class Bar:
    """A step and its place; ``width`` is 0 where its times are not known. ``since`` is seconds after the start."""

    step: Step
    x: int
    width: int
    since: float | None
    seconds: float | None
    is_open: bool


@dataclass(frozen=True, slots=True)
class Waterfall:
    """The bars in the order of the journal, and the seconds that the marks of the axis stand for."""

    bars: tuple[Bar, ...]
    marks: tuple[float, ...]


def waterfall(steps: Sequence[Step], began: float | None, until: float) -> Waterfall:
    """``began``: the start of the run, ``until``: its end, or now; in ms."""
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
        x = min(WIDTH - THINNEST, round((start - first) / span * WIDTH))
        width = min(WIDTH - x, max(THINNEST, round((end - start) / span * WIDTH)))
        return Bar(step, x, width, (start - first) / 1000, (end - start) / 1000, is_open)

    return Waterfall(tuple(map(bar, steps)), tuple(span / 1000 * n / (MARKS - 1) for n in range(MARKS)))
