"""Polls a condition instead of sleeping. On a timeout, the failure shows the last value seen.

    await eventually(lambda: mesh.unfinished() == 0, timeout=5)
    eventually_sync(lambda: path.exists())

The first truthy result is returned. `eventually` also accepts async conditions. An AssertionError from the condition
means "not yet", and the last such error becomes the cause of the failure. Any other error propagates immediately.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar, overload

T = TypeVar("T")


def _poll_interval(waited: float, cpu: float) -> float:
    """Seconds until the next poll: a tenth of the wait so far, between 0.01 and 0.05.

    After a second, an expensive poll waits longer, so that it takes little CPU time from the awaited work.
    """
    return min(0.05, max(0.01, waited / 10)) if waited < 1 else min(0.25, max(0.05, 10 * cpu))


@overload
async def eventually(condition: Callable[[], Awaitable[T]], timeout: float = 30.0, what: str = "") -> T: ...
@overload
async def eventually(condition: Callable[[], T], timeout: float = 30.0, what: str = "") -> T: ...
async def eventually(condition: Callable[[], object], timeout: float = 30.0, what: str = "") -> object:
    """Return the condition's first truthy value, or raise AssertionError after `timeout` seconds."""
    started = time.monotonic()
    while True:
        value, last_error, cpu = None, None, time.thread_time()
        try:
            outcome = condition()
            value = await outcome if inspect.isawaitable(outcome) else outcome
        except AssertionError as error:
            last_error = error
        if value:
            return value
        if time.monotonic() - started >= timeout:
            raise _timeout_error(timeout, what, condition, value, last_error) from last_error
        await asyncio.sleep(_poll_interval(time.monotonic() - started, time.thread_time() - cpu))


def eventually_sync(condition: Callable[[], T], timeout: float = 30.0, what: str = "") -> T:
    """Like `eventually`, for tests without an event loop."""
    started = time.monotonic()
    while True:
        value, last_error, cpu = None, None, time.thread_time()
        try:
            value = condition()
        except AssertionError as error:
            last_error = error
        if value:
            return value
        if time.monotonic() - started >= timeout:
            raise _timeout_error(timeout, what, condition, value, last_error) from last_error
        time.sleep(_poll_interval(time.monotonic() - started, time.thread_time() - cpu))


def _timeout_error(
    timeout: float, what: str, condition: Callable[[], object], value: object, last_error: AssertionError | None
) -> AssertionError:
    if not what:
        try:
            what = " ".join(inspect.getsource(condition).split())
        except (OSError, TypeError):
            what = repr(condition)
    seen = last_error if last_error is not None else repr(value)
    return AssertionError(f"not within {timeout:g} s: {what}\nlast seen: {seen}")
