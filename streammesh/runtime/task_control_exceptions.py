"""Exceptions that a handler raises to decide what happens to its task: Retry, Reject, Refuse, Defer, Throttled."""

from __future__ import annotations

from datetime import timedelta

from streammesh.errors import ConfigError, as_it_is
from streammesh.wire import duration_checks


class Retry(Exception):
    """Raised by a handler: run this task again ``after`` seconds (or a timedelta), without counting a failure.

    Any other value, also a negative number or an infinity, raises ConfigError; the same
    is true of `Refuse` and `Defer`.
    """

    __reduce__ = as_it_is

    def __init__(self, after: float | timedelta = 0.0, reason: str = "") -> None:
        self.after = duration_checks.seconds(after, "after", error=ConfigError)
        super().__init__(reason or f"again after {self.after:g} s")


class Reject(Exception):
    """Raised by a handler: this task is refused for good; ``reason`` is the answer."""

    __reduce__ = as_it_is

    def __init__(self, reason: str = "rejected") -> None:
        super().__init__(reason)
        self.reason = reason


class Refuse(Exception):
    """Raised by a handler before it did anything, or given by ``can_handle``: another agent should do
    this (a task goes to another agent, a request ends as `Refused`); this agent may be asked again
    after ``retry_after`` seconds."""

    __reduce__ = as_it_is

    def __init__(self, reason: str = "", retry_after: float | timedelta | None = None) -> None:
        super().__init__(reason or "refused")
        self.reason = reason or "refused"
        self.retry_after = (
            None if retry_after is None else duration_checks.seconds(retry_after, "retry_after", error=ConfigError)
        )


class Defer(Exception):
    """Raised by a handler before it did anything, or given by ``can_handle``:
    not now, but again in ``seconds``, by any agent."""

    __reduce__ = as_it_is

    def __init__(self, seconds: float | timedelta, reason: str = "") -> None:
        self.seconds = duration_checks.seconds(seconds, "seconds", error=ConfigError)
        super().__init__(reason or f"deferred for {self.seconds:g} s")


class Throttled(Exception):
    """Raised by a handler whose request was turned away, such as by a 429: run this task again ``after`` seconds, and
    let nothing else begin under ``limit`` until then; where each key has a limit of its own, nothing of this key. No
    failure is counted."""

    __reduce__ = as_it_is

    def __init__(self, limit: str, after: float | timedelta, reason: str = "") -> None:
        self.limit = str(limit)
        self.after = duration_checks.seconds(after, "after", error=ConfigError)
        super().__init__(reason or f"{limit} is closed for {self.after:g} s")
