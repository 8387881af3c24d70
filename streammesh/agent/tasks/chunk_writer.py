"""Writes the chunks that handlers emit, in order, batching all of an agent's tasks into one call."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from dataclasses import dataclass, field

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, MeshError
from streammesh.handlers.context import TaskContext, count_spent
from streammesh.runtime.protected_tasks import running_loop, unlisted
from streammesh.tasks.result_stream import EmittedChunks
from streammesh.text.printable import logger

#: A chunk that arrives after a longer pause is written immediately.
WRITE_INTERVAL_S = 0.02
#: A stream entry is closed when it reaches either limit.
MAX_ENTRY_CHUNKS, MAX_ENTRY_BYTES = 500, 64 * 1024
#: The buffer size per task.
MAX_BUFFERED_BYTES = 1024 * 1024
#: Code on the event loop cannot wait for room, so it may exceed its buffer until all buffers hold this much.
MAX_OVERFLOW_BYTES = 64 * 1024 * 1024
#: A thread checks for backpressure after emitting this much.
BACKPRESSURE_BYTES = 256 * 1024

_log = logger("streammesh.agent")


@dataclass(slots=True, eq=False)
class StepEmitter:
    """One attempt of the local step at the path ``step``. ``id`` and ``attempt`` are those of its run."""

    id: str
    attempt: int
    step: str
    issued_at: float
    #: As in `TaskContext`.
    emitted: int = 0
    stride: int = 0


Emitter = TaskContext | StepEmitter


@dataclass(slots=True)
class _Unsent:
    """An attempt's buffered chunks, each with its sequence number."""

    chunks: deque[tuple[int, bytes]] = field(default_factory=deque)
    size: int = 0
    #: Whether a write is in flight.
    sent: bool = False
    #: Whether chunks were lost. This is logged once, and readers learn of it by the end of the attempt.
    lost: bool = False


class ChunkWriter:
    """The chunk buffers of all handlers, or of all local steps, of the agent ``me``."""

    def __init__(self, mesh: Mesh, me: str) -> None:
        self._mesh = mesh
        self._me = me
        self._loop, self._process = asyncio.get_running_loop(), os.getpid()
        #: Attempts are added on their first chunk and removed when they end.
        self._unsent: dict[Emitter, _Unsent] = {}
        self._writer: asyncio.Task[None] | None = None
        #: Set when a finished attempt is waiting for its last chunks.
        self._flush_now = asyncio.Event()
        #: Set and replaced after each write.
        self._written = asyncio.Event()
        self._closed = False

    def give(self, context: Emitter, chunk: bytes) -> None:
        """Buffer a chunk. Safe to call from any thread.

        If the buffer is full, a thread blocks. The event loop cannot block, so beyond `MAX_OVERFLOW_BYTES` it drops
        the chunk, and readers notice the missing sequence number.
        """
        if running_loop() is self._loop:
            if self._is_full(context) and sum(unsent.size for unsent in self._unsent.values()) > MAX_OVERFLOW_BYTES:
                context.emitted += 1
                wait = "asyncio.sleep(0.01)" if isinstance(context, StepEmitter) else "ctx.drain()"
                self._mark_lost(context, f"more than 64 MiB is buffered; await {wait} between chunks")
            else:
                self._add(context, chunk)
            return
        if os.getpid() != self._process:
            raise ConfigError(
                "ctx.emit was called in a child process of the handler, and that process cannot reach the agent; "
                "pass the chunk back to the handler and emit it there"
            )
        self._loop.call_soon_threadsafe(self._add, context, chunk)
        context.stride += len(chunk)
        if context.stride > BACKPRESSURE_BYTES:
            context.stride = 0
            asyncio.run_coroutine_threadsafe(self.drain(context), self._loop).result()

    def _add(self, context: Emitter, chunk: bytes) -> None:
        self._put(context, chunk)
        context.emitted += 1

    def _put(self, context: Emitter, chunk: bytes) -> None:
        if self._closed:
            return
        unsent = self._unsent.setdefault(context, _Unsent())
        unsent.chunks.append((context.emitted, chunk))
        unsent.size += len(chunk)
        if self._writer is None:
            self._writer = unlisted(self._write())

    def _is_full(self, context: Emitter) -> bool:
        return context in self._unsent and self._unsent[context].size > MAX_BUFFERED_BYTES

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Record tokens, which are charged when the attempt ends."""
        count_spent(context, limit, tokens)

    async def drain(self, context: Emitter) -> None:
        """Wait until the attempt's buffer has room."""
        while self._is_full(context):
            await self._written.wait()

    async def finish(self, context: Emitter) -> None:
        """Wait until all of an attempt's chunks are written, so that they precede its outcome."""
        unsent = self._unsent.get(context)
        if unsent is not None and unsent.lost:
            # An empty entry whose sequence number reveals the gap to readers.
            self._put(context, b"")
        while (unsent := self._unsent.get(context)) is not None and (unsent.chunks or unsent.sent):
            self._flush_now.set()
            await self._written.wait()
        self._unsent.pop(context, None)

    async def close(self) -> None:
        """Stop the writer. Any remaining chunks belong to attempts that lost their tasks."""
        self._closed, writer = True, self._writer
        if writer is not None:
            writer.cancel()
            await asyncio.wait({writer})

    async def _write(self) -> None:
        """Write until no chunk arrives for one interval."""
        try:
            while waiting := [context for context, unsent in self._unsent.items() if unsent.chunks]:
                more = await self._write_once(waiting)
                self._wake()
                if not more:
                    await self._pause()
        finally:
            self._writer = None
            # Release blocked threads, but remember lost chunks so that `finish` can report them.
            self._unsent = {context: _Unsent(lost=True) for context, unsent in self._unsent.items() if unsent.lost}
            self._wake()

    def _wake(self) -> None:
        self._written.set()
        self._written = asyncio.Event()

    async def _pause(self) -> None:
        try:
            async with asyncio.timeout(WRITE_INTERVAL_S):
                await self._flush_now.wait()
        except TimeoutError:
            return
        self._flush_now.clear()

    async def _write_once(self, contexts: list[Emitter]) -> bool:
        """Write one entry per attempt. Return whether chunks remain."""
        given = [self._take(context) for context in contexts]
        more = any(self._unsent[context].chunks for context in contexts)
        try:
            owners = await self._mesh.queue.chunks.add(self._me, given)
        except MeshError as error:
            owners = [True] * len(given)
            for context in contexts:
                self._mark_lost(context, str(error))
        for context, owner in zip(contexts, owners, strict=True):
            self._unsent[context].sent = False
            if not owner:
                # Another attempt owns the task, and this attempt will be stopped shortly.
                del self._unsent[context]
        return more

    def _take(self, context: Emitter) -> EmittedChunks:
        unsent = self._unsent[context]
        first, size, taken = unsent.chunks[0][0], 0, list[bytes]()
        # An entry holds only consecutive sequence numbers.
        while (
            unsent.chunks
            and unsent.chunks[0][0] == first + len(taken)
            and len(taken) < MAX_ENTRY_CHUNKS
            and size < MAX_ENTRY_BYTES
        ):
            taken.append(unsent.chunks.popleft()[1])
            size += len(taken[-1])
        unsent.size -= size
        unsent.sent = True
        if isinstance(context, StepEmitter):
            return EmittedChunks(context.id, context.attempt, first, taken, context.step, context.issued_at)
        return EmittedChunks(context.id, context.attempt, first, taken)

    def _mark_lost(self, context: Emitter, reason: str) -> None:
        unsent = self._unsent.get(context)
        if unsent is not None and not unsent.lost:
            unsent.lost = True
            who = f"run={context.id} step {context.step}" if isinstance(context, StepEmitter) else f"task={context.id}"
            _log.warning("agent=%s %s lost chunks, but its result is unaffected: %s", self._me, who, reason)
