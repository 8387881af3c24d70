"""Feeds an async stream of bytes to a blocking consumer, with backpressure."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator

from streammesh.store.call_in_thread import in_own_thread

#: Smaller pieces are joined, because each handoff costs two thread switches.
_HANDOFF_BYTES = 1024 * 1024


class _Aborted(Exception):
    """Raised in the consumer if the stream has failed or its caller was cancelled."""


async def consume_in_thread(source: AsyncIterable[bytes], consume: Callable[[Iterable[bytes]], object]) -> None:
    """Run ``consume`` in a new thread. If ``source`` raises, the consumer's iteration raises too, and never ends."""
    loop, wanted = asyncio.get_running_loop(), asyncio.Event()
    # An empty block ends the stream, and None aborts it.
    handoff: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()

    def blocks() -> Iterator[bytes]:
        while block := handoff.get():
            loop.call_soon_threadsafe(wanted.set)
            yield block
        if block is None:
            raise _Aborted

    def on_done(task: asyncio.Future[object]) -> None:
        wanted.set()
        # The error of an aborted consumer is not of interest.
        task.cancelled() or task.exception()

    consumer = asyncio.ensure_future(in_own_thread(lambda: consume(blocks())))
    consumer.add_done_callback(on_done)
    try:
        async for block in _joined(source):
            if consumer.done():
                break
            wanted.clear()
            handoff.put(block)
            await wanted.wait()
        else:
            handoff.put(b"")
        await consumer
    except Exception:
        # Let the consumer remove what it has written.
        handoff.put(None)
        await asyncio.wait([consumer])
        raise
    finally:
        handoff.put(None)
        consumer.cancel()


async def _joined(source: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    pieces, size = [], 0
    async for piece in source:
        pieces.append(piece)
        if (size := size + len(piece)) >= _HANDOFF_BYTES:
            yield b"".join(pieces)
            pieces, size = [], 0
    if size:
        yield b"".join(pieces)
