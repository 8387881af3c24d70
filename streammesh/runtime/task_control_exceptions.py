"""Exceptions that a handler raises to decide what happens to its task."""

from __future__ import annotations

from datetime import timedelta

from streammesh.errors import reduce_without_init
from streammesh.serialization import codec
from streammesh.wire import option_checks

#: The data is copied into the record and the journal of every run that the failure ends.
MAX_DATA_BYTES = 64 * 1024


class Retry(Exception):
    """Raise in a handler to run the task again later, without counting a failure.

    ``after`` is the delay, in seconds or as a timedelta. A negative, infinite or non-numeric delay raises
    `ConfigError`, here and in `Refuse`, `Defer` and `Throttled`.
    """

    __reduce__ = reduce_without_init

    def __init__(self, after: float | timedelta = 0.0, reason: str = "") -> None:
        self.after = option_checks.seconds(after, "after")
        super().__init__(reason or f"again after {self.after:g} s")


class Reject(Exception):
    """Raise in a handler to fail the task permanently, without retries. The caller receives ``reason``.

    ``data`` is a JSON value of up to 64 KiB, which callers get as ``cause_data``, also through parent runs. Other data
    raises `PayloadError`.
    """

    __reduce__ = reduce_without_init

    # There is no attribute `data`, because a subclass may keep private values under that name.
    _cause_json = ""

    def __init__(self, reason: str = "rejected", *, data: object = None) -> None:
        super().__init__(reason)
        self.reason = reason
        if data is not None:
            self._cause_json = codec.encode(data, what="data of a Reject", limit=MAX_DATA_BYTES).decode()


class Refuse(Exception):
    """Pass the work to another agent.

    Raise it in a handler that has not done anything yet, or use it in ``can_handle``. A task goes to another agent, and
    a request fails with `Refused`. This agent may be offered the work again after ``retry_after`` seconds.
    """

    __reduce__ = reduce_without_init

    def __init__(self, reason: str = "", retry_after: float | timedelta | None = None) -> None:
        super().__init__(reason or "refused")
        self.reason = reason or "refused"
        self.retry_after = None if retry_after is None else option_checks.seconds(retry_after, "retry_after")


class Defer(Exception):
    """Postpone the task by ``seconds``, after which any agent may run it.

    Raise it in a handler that has not done anything yet, or use it in ``can_handle``.
    """

    __reduce__ = reduce_without_init

    def __init__(self, seconds: float | timedelta, reason: str = "") -> None:
        self.seconds = option_checks.seconds(seconds, "seconds")
        super().__init__(reason or f"deferred for {self.seconds:g} s")


class Throttled(Exception):
    """Raise in a handler when an external service throttles it, for example with HTTP 429.

    The task runs again after ``after`` seconds, and no failure is counted. Until then, no other task starts under
    ``limit``. With a per-key limit, only tasks with the same key are paused.
    """

    __reduce__ = reduce_without_init

    def __init__(self, limit: str, after: float | timedelta, reason: str = "") -> None:
        self.limit = str(limit)
        self.after = option_checks.seconds(after, "after")
        super().__init__(reason or f"{limit} is closed for {self.after:g} s")
