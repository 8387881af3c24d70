"""Abandoned `asyncio.to_thread` calls do not block other calls in the default executor."""

from __future__ import annotations

import asyncio
import threading

import pytest

from streammesh.runtime import to_thread_executor


async def test_cancelled_calls_that_still_hang_do_not_exhaust_the_default_executor(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(to_thread_executor, "THREADS", 1)
    loop, go, begun = asyncio.get_running_loop(), threading.Event(), asyncio.Semaphore(0)

    def hang() -> None:
        loop.call_soon_threadsafe(begun.release)
        go.wait(120)

    with to_thread_executor.LoopThreads() as pool:
        await asyncio.gather(*(loop.run_in_executor(pool, int) for _ in range(100)))
        try:
            for _ in range(4):
                call = loop.run_in_executor(pool, hang)
                await asyncio.wait_for(begun.acquire(), 30)
                call.cancel()
                await asyncio.sleep(0)
            assert await asyncio.wait_for(loop.run_in_executor(pool, int), 30) == 0
        finally:
            go.set()
    assert "4 cancelled asyncio.to_thread calls" in caplog.text
