"""The handle that a client uses to follow and control a task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import timedelta
from typing import Any, Generic, Protocol, TypeVar, overload

from streammesh.store.reply_waits import Answer
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import Chunk, Chunks, Idle, Restarted
from streammesh.tasks.results import Results

R = TypeVar("R")


class _Queue(Protocol):
    """The part of `queue.Tasks` that a handle uses."""

    chunks: Chunks
    results: Results

    async def record(self, id: str) -> TaskRecord: ...
    async def full_record(self, id: str) -> TaskRecord: ...
    def watch(self, id: str) -> AsyncIterator[TaskRecord]: ...
    async def cancel(self, ids: Sequence[str], *, by: str) -> list[str]: ...


class Task(Generic[R]):
    """A handle for a task. `Mesh.enqueue` and `Mesh.task` return one.

    - ``id``: The task ID. Save it to get a new handle later, in any process.
    - ``created``: True if the call that returned this handle created the task. False if the task already existed.
    - ``confirmed``: The durability level at which the enqueue was confirmed. It is ``auto`` if the call waited
      for the replicas that are up, and empty for a handle from `Mesh.task`.
    """

    __slots__ = ("_built", "_pushed", "_tasks", "confirmed", "created", "id")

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
        self.confirmed = ""
        self._pushed = told
        self._built = built

    async def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait for the task to finish and return its result.

        ``timeout`` is in seconds. By default there is no limit. Redis pushes the result, so waiting does not poll. If
        the task was enqueued through its declared function, the result is converted to the function's return type.

        Raises:

        - `TaskFailed` if the handler raised `Reject`.
        - `TaskDead` if the task ran out of attempts or could not run.
        - `TaskCancelled` if the task was cancelled.
        - `TaskExpired` if the task's deadline passed.
        - `TaskNotFound` if the task never existed or its retention period has ended.
        - `ResultTimeout` if ``timeout`` passes first. The task is not cancelled, and you can wait again.
        """
        pushed, self._pushed = self._pushed, None
        result: R = await self._tasks.results.result(self.id, timeout, pushed)
        return result if self._built is None else self._built(result)

    def _built_by(self, built: Callable[[Any], Any]) -> Task[Any]:
        """Return a copy of this handle that converts the JSON result with ``built``."""
        task = Task[Any](self._tasks, self.id, self.created, self._pushed, built)
        task.confirmed = self.confirmed
        return task

    @overload
    def stream(self, after: str = "", *, idle: None = None) -> AsyncIterator[Chunk | Restarted]: ...
    @overload
    def stream(self, after: str = "", *, idle: float | timedelta) -> AsyncIterator[Chunk | Restarted | Idle]: ...
    def stream(
        self, after: str = "", *, idle: float | timedelta | None = None
    ) -> AsyncIterator[Chunk | Restarted | Idle]:
        """Yield the chunks that the handler emits with `TaskContext.emit` or ``yield``, until the task finishes.

        Use it as ``async for item in task.stream()``. Any number of readers can follow a task, from any process. Each
        item is one of these:

        - `Chunk`: One emitted value.
        - `Restarted`: A new attempt has started. Discard the chunks received so far.
        - `Idle`: Nothing has arrived for ``idle`` seconds. Yielded only if ``idle`` is set.

        To resume a stream, pass the ``cursor`` of the last `Chunk` or `Restarted` as ``after``. Redis retains about the
        last 10,000 writes, until an hour after the task ends or until its record expires.

        Raises `TaskNotFound` if the task does not exist, `StreamGap` if chunks are no longer retained, and
        `InvalidPayload` if ``after`` is not a cursor.
        """
        return self._tasks.chunks.read(self.id, after, idle)

    def watch(self) -> AsyncIterator[TaskRecord]:
        """Yield the task record now and after each change of state or progress, until the task finishes.

        Use it as ``async for record in task.watch()``. Redis pushes the changes. A slow reader skips to the latest
        record. Raises `TaskNotFound`.
        """
        return self._tasks.watch(self.id)

    async def record(self, *, large_values: bool = True) -> TaskRecord:
        """Return the current task record, with its payload and result even if they are large. Raises `TaskNotFound`.

        With ``large_values=False``, a payload or result over 1 MiB is not fetched, so the call needs no external
        storage. Reading such a value from the record then raises `MeshError`.
        """
        return await (self._tasks.full_record if large_values else self._tasks.record)(self.id)

    async def cancel(self, *, by: str = "client") -> str:
        """Cancel the task. ``by`` records who cancelled it.

        Returns one of these strings:

        - ``"ok"``: The task was waiting and is now cancelled.
        - ``"running <agent>"``: The task is running, and its agent was asked to stop it.
        - ``"closed <state>"``: The task had already finished.
        - ``"missing"``: The task does not exist.
        """
        return (await self._tasks.cancel([self.id], by=by))[0]

    def __repr__(self) -> str:
        return f"Task({self.id!r})"
