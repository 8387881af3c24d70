"""The timers of a run: most are spans, which begin when the server gets them; a few are points in time.

The run's own time is that of its last event. Nobody may have executed the run for long since then, or the clock that
gave that time had leapt: so a span is sent as a span.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from datetime import datetime
from typing import Any, Protocol

from streammesh.errors import InvalidPayload
from streammesh.runs.engine.effects import Effect
from streammesh.wire import option_checks

__all__ = [
    "Timers",
    "sleep_until",
]


#: The callback of the timer in `asyncio.sleep`.
_slept = getattr(asyncio.futures, "_set_result_unless_cancelled", None)


class Commands(Protocol):
    """The execution that the timers belong to."""

    def path(self, name: str) -> str: ...
    def command(self, what: str, name: str, journal: dict[str, Any], effect: Effect | None, path: str) -> bool: ...
    def effect(self, verb: str, path: str, args: tuple[Any, ...]) -> None: ...


class Timers:
    """The open timers of one execution, by their paths."""

    __slots__ = ("_commands", "_open", "_paths")

    def __init__(self, commands: Commands) -> None:
        self._commands = commands
        self._open: dict[str, asyncio.TimerHandle] = {}
        self._paths: dict[int, str] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def set(self, handle: asyncio.TimerHandle, now: float) -> None:
        """Ask for a timer, at the run's time ``now``."""
        path = self._commands.path("timer")
        self._open[path] = handle
        self._paths[id(handle)] = path
        due = int(handle.when() * 1000) + 1
        callback = handle._callback  # type: ignore[attr-defined]
        at_a_point = callback is _reached
        # A release that waits for something where the run slept would take the end of that sleep for its own.
        wait = "sleep" if at_a_point or callback is _slept else "timeout"
        effect = Effect("timer", path, (due, "" if at_a_point else max(0, due - int(now * 1000))))
        self._commands.command("timer", "timer", {"due": due, "wait": wait}, effect, path)

    def cancel(self, handle: asyncio.TimerHandle) -> None:
        """Take a timer back, unless it has fired."""
        path = self._paths.pop(id(handle), None)
        if path is not None and self._open.pop(path, None) is not None:
            self._commands.effect("drop", path, ("timer",))

    def fired(self, path: str) -> asyncio.TimerHandle | None:
        """The timer at ``path``, which is open no longer; None where there is none."""
        return self._open.pop(path, None)

    @property
    def paths(self) -> Collection[str]:
        """Those of the open timers."""
        return self._open.keys()

    def clear(self) -> None:
        """Forget them all."""
        self._open.clear()

    def close(self) -> None:
        """Forget them all, and the execution: its loop is closed, and sets no more."""
        self.clear()
        if hasattr(self, "_commands"):
            del self._commands


async def sleep_until(when: datetime) -> None:
    """Sleep until a point in time, as `asyncio.sleep` does for a span. Raises InvalidPayload."""
    if getattr(when, "tzinfo", None) is None:
        raise InvalidPayload(
            f"{when!r} is not usable: expected a datetime with a time zone, such as datetime.now(UTC) or .astimezone() "
            "of another one"
        )
    loop = asyncio.get_running_loop()
    left = option_checks.seconds(max(0.0, when.timestamp() - loop.time()), "seconds", error=InvalidPayload)
    if not left:
        await asyncio.sleep(0)
        return
    point = loop.create_future()
    handle = loop.call_at(when.timestamp(), _reached, point)
    try:
        await point
    finally:
        handle.cancel()


def _reached(point: asyncio.Future[None]) -> None:
    """The callback that tells a timer for a point in time from all others."""
    if not point.done():
        point.set_result(None)
