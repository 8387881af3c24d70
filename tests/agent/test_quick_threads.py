"""A thread can finish before its caller awaits it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from streammesh.runtime.guarded_call import in_thread


class Quick(ThreadPoolExecutor):
    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(work, *args, **kwargs)
        future.result()
        return future


async def test_stream_chunk_from_a_thread_that_returns_immediately_arrives_before_its_result() -> None:
    loop, chunks = asyncio.get_running_loop(), list[str]()
    with Quick() as threads:
        await in_thread(lambda: loop.call_soon_threadsafe(chunks.append, "chunk"), threads)
    assert chunks == ["chunk"]
