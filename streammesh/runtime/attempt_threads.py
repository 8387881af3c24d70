"""Tracks the threads that an async handler or step starts with `asyncio.to_thread`. They outlive its cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from streammesh.wire.work_key import WorkAttempt

POLL_S = 0.02

Submit = Callable[[Callable[[], Any]], "asyncio.Future[Any]"]


def submit_counted(
    threads: set[object], on_end: Callable[[object], None], submit: Submit, work: Callable[[], Any]
) -> asyncio.Future[Any]:
    """Submit ``work``. Its thread adds a token to ``threads``, and finally passes that token to ``on_end``."""
    submitted: list[asyncio.Future[Any]] = []

    def counted() -> Any:
        # A call that is cancelled now either has its token, or never starts.
        threads.add(token := object())
        try:
            return None if submitted and submitted[0].cancelled() else work()
        finally:
            on_end(token)

    submitted.append(future := submit(counted))
    return future


async def threads_ended(attempt: WorkAttempt, is_awaited: Callable[[], bool]) -> None:
    """Wait for the attempt's threads, for as long as it ``is_awaited``."""
    while attempt.threads and is_awaited():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
