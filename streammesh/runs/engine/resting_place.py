"""Where an earlier execution of a run has come to rest.

A wait for a signal leaves no record, so the journal does not tell the lines that a run has passed since its last
command. The head of the run does, in its field ``rested``: new code has to come to the same place.
"""

from __future__ import annotations

import sys
from typing import Any, NamedTuple, Protocol, Self

from streammesh.runs.engine.effects import StepStart
from streammesh.runs.engine.event_loop import RunLoop
from streammesh.runs.engine.patches import OLD_WAY
from streammesh.runs.engine.signals import Signals
from streammesh.runs.engine.winding_up import Undoing
from streammesh.wire.error_text import error_text

__all__ = ["RestingPlace", "astray"]


class RestingPlace(NamedTuple):
    """``after`` so many notifications (-1: unknown) all commands were on record. Where the run was parked there, and
    had read all that had come, it waited for ``signals`` names; else that is 0."""

    after: int = -1
    signals: int = 0

    @classmethod
    def read(cls, text: str) -> Self:
        """From the field of the head, which anybody may have written."""
        words = text.split()[:2]
        return cls(*map(int, words)) if all(word.isdecimal() and len(word) < 10 for word in words) else cls()

    def __str__(self) -> str:
        return f"{self.after} {self.signals}" if self.signals else str(self.after)


class Replayed(Protocol):
    """An execution that has not gone beyond the resting place."""

    rested: RestingPlace
    consumed: int
    records: list[dict[str, Any]]
    starts: list[StepStart]
    sagas: list[Undoing]
    signals: Signals
    failure: BaseException | None
    loop: RunLoop

    @property
    def done(self) -> bool: ...
    @property
    def again(self) -> bool: ...


def astray(execution: Replayed, asks: str = "") -> str:
    """How the code has left the way to the resting place, in words; '' where it has not. ``asks`` names a command that
    it gives now, and that the journal does not have."""
    cause = next((saga.cause for saga in execution.sagas if saga.cause is not None), None)
    undoes = asks or any(not one["path"].startswith(OLD_WAY) for one in execution.records)
    error = cause if undoes and cause is not None else execution.failure if execution.done else None
    if error is not None and not execution.again:
        return f"the code fails where an earlier execution went on: {error_text(error)}"
    how = asks or _stops_elsewhere(execution)
    if not how:
        return ""
    error = cause or execution.failure or sys.exception() or next((one for _, one in execution.loop.unawaited()), None)
    why = f", after {error_text(error)}" if error is not None else ""
    return f"the code {how} where an earlier execution went on and waited for a signal{why}"


def _stops_elsewhere(execution: Replayed) -> str:
    after, signals = execution.rested
    if not signals or execution.consumed < after:
        return ""
    if execution.done:
        return "ends"
    if execution.starts:
        return f"gives step {execution.starts[0].name!r}"
    return "waits for fewer signals" if execution.signals.count() < signals else ""
