"""The chunk writer: flushing before the outcome, dropping chunks when Redis is full, and agent shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from streammesh import TaskContext
from streammesh.agent.tasks import chunk_writer
from streammesh.agent.tasks.chunk_writer import ChunkWriter
from streammesh.errors import ServerFull
from streammesh.tasks.result_stream import EmittedChunks
from tests.support.eventually import eventually


class Server:
    """Takes chunks when it is let, and refuses them while it is full."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.asked = asyncio.Event()
        self.full = False
        self.given: list[tuple[int, list[bytes]]] = []

    async def add(self, agent: str, given: Sequence[EmittedChunks]) -> list[bool]:
        self.asked.set()
        await self.open.wait()
        if self.full:
            raise ServerFull("OOM")
        self.given += [(one.first, list(one.chunks)) for one in given]
        return [True] * len(given)

    def writer(self) -> ChunkWriter:
        mesh: Any = SimpleNamespace(queue=SimpleNamespace(chunks=self))
        return ChunkWriter(mesh, "ann.1")


async def test_finish_waits_until_pending_stream_chunks_are_written() -> None:
    server, context = Server(), TaskContext.fake()
    writer = server.writer()
    writer.give(context, b"1")
    await server.asked.wait()
    ending = asyncio.create_task(writer.finish(context))
    await asyncio.sleep(0)
    assert not ending.done()
    server.open.set()
    await ending
    assert server.given == [(0, [b"1"])]
    await writer.close()


@pytest.mark.parametrize("rests", [False, True])
async def test_chunks_rejected_by_a_full_server_are_reported_as_lost(
    caplog: pytest.LogCaptureFixture, rests: bool
) -> None:
    server, context = Server(), TaskContext.fake()
    server.open.set()
    server.full = True
    writer = server.writer()
    writer.give(context, b"1")
    await server.asked.wait()
    await eventually(lambda: writer._writer is None if rests else caplog.text)
    server.full = False
    await writer.finish(context)
    # No chunk, and a number that shows that one is missing.
    assert server.given == [(1, [b""])]
    assert "lost chunks, but its result is unaffected" in caplog.text
    await writer.close()


async def test_thread_blocked_on_a_full_buffer_resumes_when_the_agent_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_writer, "BACKPRESSURE_BYTES", 0)
    monkeypatch.setattr(chunk_writer, "MAX_BUFFERED_BYTES", 1)
    server, context = Server(), TaskContext.fake()
    writer = server.writer()

    def give() -> None:
        for _ in range(5):
            writer.give(context, b"123")

    giving = asyncio.create_task(asyncio.to_thread(give))
    await server.asked.wait()
    assert not giving.done()
    await writer.close()
    await giving
