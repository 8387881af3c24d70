"""Sends the chunks that a local step emits with `Run.emit` to its run's stream."""

from __future__ import annotations

import asyncio

from streammesh.agent.tasks.chunk_writer import ChunkWriter, StepEmitter
from streammesh.runs.engine.outbox import StepStart


class StepStream:
    """The chunks of one local step, for the attempt ``attempt`` of the run ``run``."""

    __slots__ = ("_attempt", "_closed", "_emitter", "_run", "_start", "_writer")

    def __init__(self, writer: ChunkWriter, run: str, attempt: int, start: StepStart) -> None:
        self._writer, self._run, self._attempt, self._start = writer, run, attempt, start
        self._emitter: StepEmitter | None = None
        self._closed = False

    @property
    def used(self) -> bool:
        """Whether the step has emitted a chunk since it last started."""
        return self._emitter is not None

    def emit(self, chunk: bytes) -> None:
        """Buffer a chunk. Safe to call from any thread. Chunks after the step's end are dropped."""
        if not self._closed:
            self._emitter = self._emitter or self._new_emitter()
            self._writer.give(self._emitter, chunk)

    async def flush(self) -> None:
        """Wait until the buffered chunks are written, so that they precede the step's outcome."""
        if self._emitter is not None:
            await asyncio.sleep(0)  # A thread that has just ended may have a chunk waiting in the event loop's queue.
            await self._writer.finish(self._emitter)

    async def restart(self) -> None:
        """Tell readers to discard the step's chunks, including those from a crashed agent, if there are any."""
        await self.flush()
        self._emitter = None
        probe = self._new_emitter()
        self._writer.give(probe, b"")
        await self._writer.finish(probe)

    def close(self) -> None:
        """Ignore further chunks, which an abandoned thread or task may still emit."""
        self._closed = True

    def _new_emitter(self) -> StepEmitter:
        return StepEmitter(self._run, self._attempt, self._start.path, self._start.issued_at)
