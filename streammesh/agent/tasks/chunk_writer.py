"""Writes what handlers give out while they are at work: in order, those of all tasks of an agent in one call."""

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
from streammesh.wire.printable import logger

#: Seconds between two writes; what comes after a longer pause is written at once.
PAUSE = 0.02
#: The most chunks of one entry, and the bytes after which it takes no more.
TOGETHER, ENTRY = 500, 64 * 1024
#: The most bytes of one task that may wait to be written.
ROOM = 1024 * 1024
#: After so many bytes a thread waits until the loop has taken them over.
STRIDE = 256 * 1024

_log = logger("streammesh.agent")


@dataclass(slots=True)
class _Unsent:
    """The chunks of one attempt that wait, each with its number."""

    chunks: deque[tuple[int, bytes]] = field(default_factory=deque)
    size: int = 0
    #: Whether some are on their way to the server.
    sent: bool = False
    #: Whether some are lost: the log says it once, and the readers are told at the end at the latest.
    lost: bool = False


class ChunkWriter:
    """The chunks of all handlers of the agent ``me``. Nothing is done for a handler that gives out none."""

    def __init__(self, mesh: Mesh, me: str) -> None:
        self._mesh = mesh
        self._me = me
        self._loop, self._process = asyncio.get_running_loop(), os.getpid()
        #: Those of all attempts that have given out any, until they end.
        self._unsent: dict[TaskContext, _Unsent] = {}
        self._writer: asyncio.Task[None] | None = None
        #: Set where an attempt has ended, and waits for its last chunks.
        self._hurry = asyncio.Event()
        #: Set when the write that is under way, or the next one, is over; then there is another event.
        self._written = asyncio.Event()
        self._closed = False

    def give(self, context: TaskContext, chunk: bytes) -> None:
        """Write a chunk soon; from any thread. A thread waits here while too much is unsent. On the loop nothing can
        wait: there the chunk is dropped, and its number is missing, which readers notice."""
        if running_loop() is self._loop:
            if self._is_full(context):
                context.emitted += 1
                self._lose(context, "more than 1 MiB waits to be written; await ctx.drain() between chunks")
            else:
                self._add(context, chunk)
            return
        if os.getpid() != self._process:
            raise ConfigError(
                "ctx.emit is called in a process that the handler has started, from which no chunk reaches the agent; "
                "pass the chunk to the handler, and emit it there"
            )
        self._loop.call_soon_threadsafe(self._add, context, chunk)
        context.stride += len(chunk)
        if context.stride > STRIDE:
            context.stride = 0
            asyncio.run_coroutine_threadsafe(self.drain(context), self._loop).result()

    def _add(self, context: TaskContext, chunk: bytes) -> None:
        self._put(context, chunk)
        context.emitted += 1

    def _put(self, context: TaskContext, chunk: bytes) -> None:
        if self._closed:
            return
        unsent = self._unsent.setdefault(context, _Unsent())
        unsent.chunks.append((context.emitted, chunk))
        unsent.size += len(chunk)
        if self._writer is None:
            self._writer = unlisted(self._write())

    def _is_full(self, context: TaskContext) -> bool:
        return context in self._unsent and self._unsent[context].size > ROOM

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Count tokens: the end of the attempt settles them."""
        count_spent(context, limit, tokens)

    async def drain(self, context: TaskContext) -> None:
        """Wait until there is room for more chunks of an attempt."""
        while self._is_full(context):
            await self._written.wait()

    async def finish(self, context: TaskContext) -> None:
        """Wait until all chunks of an attempt are written; they come before its outcome."""
        unsent = self._unsent.get(context)
        if unsent is not None and unsent.lost:
            # An entry without a chunk, whose number shows that some are missing before it.
            self._put(context, b"")
        while (unsent := self._unsent.get(context)) is not None and (unsent.chunks or unsent.sent):
            self._hurry.set()
            await self._written.wait()
        self._unsent.pop(context, None)

    async def close(self) -> None:
        """End the writer; chunks that are left belong to attempts that have lost their tasks."""
        self._closed, writer = True, self._writer
        if writer is not None:
            writer.cancel()
            await asyncio.wait({writer})

    async def _write(self) -> None:
        """Write until nothing has come for a PAUSE."""
        try:
            while waiting := [context for context, unsent in self._unsent.items() if unsent.chunks]:
                more = await self._write_once(waiting)
                self._wake()
                if not more:
                    await self._rest()
        finally:
            self._writer = None
            # Threads that wait for room go on. The end of an attempt still has to tell that chunks of it are lost.
            self._unsent = {one: _Unsent(lost=True) for one, unsent in self._unsent.items() if unsent.lost}
            self._wake()

    def _wake(self) -> None:
        self._written.set()
        self._written = asyncio.Event()

    async def _rest(self) -> None:
        try:
            async with asyncio.timeout(PAUSE):
                await self._hurry.wait()
        except TimeoutError:
            return
        self._hurry.clear()

    async def _write_once(self, contexts: list[TaskContext]) -> bool:
        """Write an entry for each of these attempts; True where one has more."""
        given = [self._take(context) for context in contexts]
        more = any(self._unsent[context].chunks for context in contexts)
        try:
            owners = await self._mesh.queue.chunks.add(self._me, given)
        except MeshError as error:
            owners = [True] * len(given)
            for context in contexts:
                self._lose(context, str(error))
        for context, owner in zip(contexts, owners, strict=True):
            self._unsent[context].sent = False
            if not owner:
                # Another attempt owns the task: this one is about to be told.
                del self._unsent[context]
        return more

    def _take(self, context: TaskContext) -> EmittedChunks:
        unsent = self._unsent[context]
        first, size, taken = unsent.chunks[0][0], 0, list[bytes]()
        # Not across a number that is missing.
        while unsent.chunks and unsent.chunks[0][0] == first + len(taken) and len(taken) < TOGETHER and size < ENTRY:
            taken.append(unsent.chunks.popleft()[1])
            size += len(taken[-1])
        unsent.size -= size
        unsent.sent = True
        return EmittedChunks(context.id, context.attempt, first, taken)

    def _lose(self, context: TaskContext, why: str) -> None:
        unsent = self._unsent.get(context)
        if unsent is not None and not unsent.lost:
            unsent.lost = True
            _log.warning("agent=%s task=%s chunks of it are lost, its result is not: %s", self._me, context.id, why)
