"""The context object that a handler receives for its task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from streammesh.errors import ConfigError
from streammesh.runtime.callers_thread import wait_here
from streammesh.runtime.protected_tasks import running_loop, unlist
from streammesh.serialization import codec
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import number
from streammesh.wire.times import scheduled_time
from streammesh.wire.work_key import WorkAttempt, current_work

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.handlers.around import ThreadHook


_Result = TypeVar("_Result")


class ChunkSink(Protocol):
    """Delivers handlers' serialized chunks to readers, and records token usage."""

    def give(self, context: TaskContext, chunk: bytes) -> None:
        """Buffer a chunk. Safe to call from any thread."""

    async def drain(self, context: TaskContext) -> None:
        """Wait until the buffer has room."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Record tokens used against a rate limit."""


class AtOnce:
    """A stand-in for the agent's event loop that runs callbacks immediately."""

    @staticmethod
    def call_soon_threadsafe(callback: Callable[..., object], *args: Any) -> None:
        callback(*args)


class _CallbackSink:
    """Passes the chunks of a fake context to a callback."""

    def __init__(self, emit: Callable[[Any], None]) -> None:
        self._emit = emit

    def give(self, context: TaskContext, chunk: bytes) -> None:
        context.emitted += 1
        self._emit(codec.decode(chunk))

    async def drain(self, context: TaskContext) -> None:
        """Return immediately, because nothing is buffered."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Record tokens in ``context.spent``."""
        count_spent(context, limit, tokens)


def count_spent(context: TaskContext, limit: str, tokens: float) -> None:
    """Add ``tokens`` to those that the attempt has used."""
    context.spent[limit] = context.spent.get(limit, 0.0) + tokens


@dataclass(slots=True, eq=False)
class TaskContext:
    """Information about the current task, with methods to report progress and stream output.

    To receive it, annotate a handler parameter with `TaskContext`. Use `TaskContext.fake` in unit tests. Attributes:

    - ``id`` and ``capability``: the task ID and the capability name.
    - ``attempt``: the attempt number, starting at 1. It only increases, so you can use it as a fencing token.
    - ``failures``: the number of earlier attempts that failed.
    - ``deaths``: the number of agents that crashed while running this task.
    - ``key``: the ``key=`` that the caller passed, or "".
    - ``headers``: the headers that the caller passed.
    - ``deadline``: the task's deadline in milliseconds since the Unix epoch, or None.
    - ``correlation``: the ID shared by all work that stems from the same original request.
    - ``cancel_requested``: True once the task is cancelled, times out or is interrupted by shutdown. Threads cannot be
      interrupted, so a long-running ``def`` handler should check it regularly and return.
    - ``spent``: the tokens reported with `spend` in this attempt, by limit name.
    - ``mesh``: the agent's `Mesh` client.

    With ``isolation="process"``, everything is available except ``mesh`` and `run`.
    """

    id: str
    capability: str
    attempt: int
    failures: int
    headers: Mapping[str, str]
    deadline: int | None
    correlation: str
    mesh: Mesh
    loop: asyncio.AbstractEventLoop
    report: Callable[[TaskContext, Any], None]
    chunks: ChunkSink
    #: The lineage that the task passes on to everything that it causes.
    line: Lineage
    #: The ``key=`` that the caller passed, or "".
    key: str = ""
    #: The number of agents that crashed while running this task.
    deaths: int = 0
    #: The tokens reported with `spend` in this attempt, by limit name.
    spent: dict[str, float] = field(default_factory=dict)
    #: True once the task is cancelled, times out or is interrupted by shutdown.
    cancel_requested: bool = field(default=False)
    #: The `run` calls in progress across the agent. They are hidden from `asyncio.all_tasks()` until shutdown, so a
    #: handler that cancels every task does not affect them.
    beside: set[asyncio.Task[Any]] = field(default_factory=set, repr=False)
    #: The `run` calls in progress for this attempt.
    waits: set[asyncio.Task[Any]] = field(default_factory=set, repr=False)
    #: The number of chunks emitted, and the bytes emitted since the thread last waited for the event loop.
    emitted: int = field(default=0)
    stride: int = field(default=0)
    #: The agent's `Agent.around_thread` hooks, which a batch calls in its own thread.
    thread_hooks: tuple[ThreadHook, ...] = field(default=(), repr=False)
    #: The ID of the task that the agent has claimed. It differs from ``id`` in the proxy of a forwarded task.
    claimed_id: str = field(default="", repr=False)

    @property
    def agent(self) -> str:
        """The ID of the agent that is running the task."""
        return self.line.agent

    @property
    def scheduled_at(self) -> datetime | None:
        """The time (UTC) at which a scheduled task was due, even if it started late. None for other tasks.

        If ``debounce`` has merged several occurrences, this is the time of the last one.
        """
        return scheduled_time(self.id, self.headers.get("occurrence", ""))

    @staticmethod
    def fake(
        *,
        id: str = "task",
        capability: str = "test",
        attempt: int = 1,
        failures: int = 0,
        headers: Mapping[str, str] | None = None,
        deadline: int | None = None,
        mesh: Any = None,
        progress: Callable[[Any], None] = lambda _: None,
        emit: Callable[[Any], None] = lambda _: None,
    ) -> TaskContext:
        """Create a context for calling a handler directly in a unit test.

        The ``progress`` and ``emit`` callbacks are called synchronously with each progress report and chunk. The other
        arguments set the attributes of the same name.
        """
        line = Lineage(id, id, agent="test.1")

        def report(_: TaskContext, value: Any) -> None:
            progress(value)

        loop, chunks = cast(Any, AtOnce()), _CallbackSink(emit)
        return TaskContext(
            id, capability, attempt, failures, headers or {}, deadline, id, mesh, loop, report, chunks, line
        )

    def progress(self, done: Any, total: Any = None, note: str = "") -> None:
        """Report the task's progress. Safe to call from any thread.

        The report is written immediately unless a write is in progress. Of several rapid reports, only the latest is
        kept.
        """
        value: dict[str, Any] = {"done": done}
        if total is not None:
            value["total"] = total
        if note:
            value["note"] = note
        if running_loop() is self.loop:
            # The attempt may end before the loop runs another callback.
            self.report(self, value)
        else:
            self.loop.call_soon_threadsafe(self.report, self, value)

    def emit(self, chunk: Any) -> None:
        """Stream a chunk of output to readers of ``task.stream()``. Safe to call from any thread.

        Chunks are written in order, in batches every 20 ms, and before the task's outcome. In a thread, this method
        blocks while more than 1 MiB is buffered. An ``async def`` handler waits with ``await ctx.drain()``. If an
        agent's buffers exceed 64 MiB instead, further chunks are dropped and readers get `StreamGap`.

        Raises `InvalidPayload` if the chunk is not JSON-serializable, and `PayloadTooLarge` if it exceeds 64 KiB.
        """
        self.chunks.give(self, codec.encode(chunk, what="chunk", limit=codec.CHUNK_BYTES))

    async def drain(self) -> None:
        """Wait until the chunk buffer has room. Call this between `emit` calls in an ``async def`` handler."""
        await self.chunks.drain(self)

    def spend(self, limit: str, tokens: float) -> None:
        """Report how many tokens of a rate limit the task actually used, such as LLM tokens.

        The task was charged an estimate when it started: the caller's ``cost=``, or 1. When the attempt ends, with any
        outcome, the difference is charged or refunded. Repeated calls add up. Safe to call from any thread.

        Raises `InvalidName` for an invalid limit name, and `ConfigError` for an invalid number of tokens.
        """
        self.chunks.spend(self, check_name(limit, "limit"), number(tokens, "tokens", least=0, most=10**9))

    def check_result(self, value: Any) -> None:
        """Raise `InvalidPayload` or `PayloadTooLarge` if the plain data ``value`` cannot be stored as a task's result.

        A framework adapter uses this to learn the task's outcome before its handler returns.
        """
        codec.encode(value, what="result", limit=codec.MAX_VALUE_BYTES)

    def run(self, work: Coroutine[Any, Any, _Result], timeout: float | None = None) -> _Result:
        """Run a coroutine on the agent's event loop from a ``def`` handler, and return its result.

        For example, ``ctx.run(ctx.mesh.enqueue("send_email", to=address))``. After ``timeout`` seconds, the
        coroutine is cancelled and ``TimeoutError`` is raised.

        If the attempt is asked to stop, pending calls raise `concurrent.futures.CancelledError`. Later calls run
        normally, so the handler can clean up.

        Raises `ConfigError` in a forked process, and in an ``async def`` handler, which should use ``await work``.
        """
        guard = self.mesh.store.process_guard
        try:
            if running_loop() is self.loop:
                raise ConfigError(
                    "ctx.run(…) would deadlock the agent's event loop, because it was called from async code; await "
                    "the coroutine directly, and use ctx.run(…) only in handlers that run in a thread"
                )
            if guard is not None:
                guard.check_process()
        except ConfigError:
            work.close()
            raise
        # A thread that the handler has started may have no lineage. Only `new_flow` and a batch set it to None.
        line = lineage.get(self.line) and self.line

        async def inherit() -> _Result:
            lineage.set(line)
            task = asyncio.current_task()
            assert task is not None
            if not _CANCEL_SLOT.__get__(self):
                unlist(task)
            self.beside.add(task)
            self.waits.add(task)
            try:
                return await work
            finally:
                self.beside.discard(task)
                self.waits.discard(task)

        return wait_here(self.loop, inherit, timeout)


_CANCEL_SLOT = vars(TaskContext)["cancel_requested"]


def _read_cancel_requested(context: TaskContext) -> bool:
    # A handler that knows of its stop may still commit a checkpoint with `Database.transaction`.
    requested: bool = _CANCEL_SLOT.__get__(context)
    if requested and isinstance(work := current_work.get(), WorkAttempt):
        work.saw_stop = True
    return requested


# The body of a dataclass cannot declare a field that is also a property.
TaskContext.cancel_requested = property(_read_cancel_requested, _CANCEL_SLOT.__set__)  # type: ignore[assignment,misc]
