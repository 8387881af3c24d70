"""The handle that a caller gets for a task: it waits for the result, reads the record, or cancels."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import timedelta
from typing import Any, Generic, Protocol, TypeVar, overload

from streammesh.store.reply_listener import Answer
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import Chunk, Chunks, Idle, Restarted
from streammesh.tasks.results import Results

R = TypeVar("R")


class _Queue(Protocol):
    """The part of `queue.Tasks` that a handle asks."""

    chunks: Chunks
    results: Results

    async def record(self, id: str) -> TaskRecord: ...
    def watch(self, id: str) -> AsyncIterator[TaskRecord]: ...
    async def cancel(self, ids: Sequence[str], *, by: str) -> list[str]: ...


class Task(Generic[R]):
    """A handle on one task: its id, and whether this call created it (``created`` is False for a known id)."""

    __slots__ = ("_built", "_tasks", "_told", "confirmed", "created", "id")

    def __init__(
        self,
        tasks: _Queue,
        id: str,
        created: bool,
        told: asyncio.Future[Answer] | None = None,
        built: Callable[[Any], Any] | None = None,
    ) -> None:
        self._tasks = tasks
        self.id = id
        self.created = created
        #: The level of durability at which its enqueueing is confirmed; '' of a task that was found by its id.
        self.confirmed = ""
        self._told = told
        self._built = built

    async def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait for the outcome and return the result. Nothing is polled; a restarted client may ask again by id. Of a
        task that was enqueued by its function, the result is what the function's annotation says.

        Raises TaskFailed, TaskDead, TaskCancelled, TaskExpired, TaskNotFound, or ResultTimeout after ``timeout`` s.
        """
        told, self._told = self._told, None
        result: R = await self._tasks.results.result(self.id, timeout, told)
        return result if self._built is None else self._built(result)

    def _built_by(self, built: Callable[[Any], Any]) -> Task[Any]:
        """The same handle, whose result is what ``built`` makes of the JSON."""
        task = Task[Any](self._tasks, self.id, self.created, self._told, built)
        task.confirmed = self.confirmed
        return task

    @overload
    def stream(self, after: str = "", *, idle: None = None) -> AsyncIterator[Chunk | Restarted]: ...
    @overload
    def stream(self, after: str = "", *, idle: float | timedelta) -> AsyncIterator[Chunk | Restarted | Idle]: ...
    def stream(
        self, after: str = "", *, idle: float | timedelta | None = None
    ) -> AsyncIterator[Chunk | Restarted | Idle]:
        """The parts of its result that its handler gives out while it is at work (`TaskContext.emit`, or ``yield``),
        until the task has ended: ``async for part in task.stream()``. Any number of readers, in any process.

        A part is a `Chunk`, or `Restarted` where another attempt begins: then the chunks before it are void. Both have
        a ``cursor``: ``after`` goes on behind it. Chunks are kept for an hour after the last one, some 10,000 writes at
        least. Raises TaskNotFound; StreamGap where some are not kept any more; InvalidPayload for what is no cursor.

        With ``idle``, the stream also yields `Idle` whenever nothing has arrived for that many seconds.
        """
        return self._tasks.chunks.read(self.id, after, idle)

    def watch(self) -> AsyncIterator[TaskRecord]:
        """The record now, and after each change of its state or progress, until the task has ended:
        ``async for record in task.watch()``. Nothing is polled. Of changes that come faster than they are read, the
        latest is given. Raises TaskNotFound.
        """
        return self._tasks.watch(self.id)

    async def record(self) -> TaskRecord:
        """Read the record. Raises TaskNotFound."""
        return await self._tasks.record(self.id)

    async def cancel(self, *, by: str = "client") -> str:
        """Cancel the task; returns 'ok', 'running <agent>' (it was asked to stop), 'closed <state>' or 'missing'."""
        return (await self._tasks.cancel([self.id], by=by))[0]

    def __repr__(self) -> str:
        return f"Task({self.id!r})"
