"""TaskContext: the data and operations that a handler has for its task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from streammesh.errors import ConfigError
from streammesh.runtime.callers_thread import wait_here
from streammesh.runtime.protected_tasks import unlist
from streammesh.serialization import codec
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import number
from streammesh.wire.times import scheduled_time

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.handlers.around import ThreadHook

__all__ = [
    "AtOnce",
    "ChunkSink",
    "TaskContext",
    "count_spent",
]

_Result = TypeVar("_Result")


class ChunkSink(Protocol):
    """Takes the chunks of handlers, as JSON, to those who read them, and counts the tokens that they use."""

    def give(self, context: TaskContext, chunk: bytes) -> None:
        """Take a chunk, from any thread."""

    async def drain(self, context: TaskContext) -> None:
        """Wait until there is room for more."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Count tokens of a limit."""


class AtOnce:
    """Stands for an agent's loop where there is none."""

    @staticmethod
    def call_soon_threadsafe(callback: Callable[..., object], *args: Any) -> None:
        callback(*args)


class _ToFunction:
    """Gives the chunks of a test's context to a function."""

    def __init__(self, emit: Callable[[Any], None]) -> None:
        self._emit = emit

    def give(self, context: TaskContext, chunk: bytes) -> None:
        context.emitted += 1
        self._emit(codec.decode(chunk))

    async def drain(self, context: TaskContext) -> None:
        """There is always room."""

    def spend(self, context: TaskContext, limit: str, tokens: float) -> None:
        """Count tokens, for the test to look at."""
        count_spent(context, limit, tokens)


def count_spent(context: TaskContext, limit: str, tokens: float) -> None:
    """Add ``tokens`` to those that the attempt has used."""
    context.spent[limit] = context.spent.get(limit, 0.0) + tokens


@dataclass(slots=True, eq=False)
class TaskContext:
    """The data and operations that a handler has for its task; a parameter annotated with it receives it.

    In a process of its own (``isolation="process"``) a handler has no ``mesh``, and cannot `run`; all else is there.

    ``attempt`` only grows (the fence), ``failures`` counts the attempts that failed, ``deadline`` is ms since 1970.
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
    #: For whom or what it is (``key=`` of the call); '' where nobody has said.
    key: str = ""
    #: How many agents have died while they worked on it.
    deaths: int = 0
    #: Limit -> the tokens that this attempt has used, where the handler says so: see `spend`.
    spent: dict[str, float] = field(default_factory=dict)
    #: True once the task is cancelled, its time is over, or the agent stops: a handler in a thread should check it now
    #: and then, and return.
    cancel_requested: bool = field(default=False)
    #: The work that threads of its agent's handlers `run` on the loop now. `asyncio.all_tasks()` does not list it: code
    #: of another handler that cancels all that it finds there does no harm. When the agent closes, it is listed.
    beside: set[asyncio.Task[Any]] = field(default_factory=set, repr=False)
    #: Those of this attempt.
    waits: set[asyncio.Task[Any]] = field(default_factory=set, repr=False)
    #: The number of chunks so far; and the bytes that a thread has given since it last waited for the loop.
    emitted: int = field(default=0)
    stride: int = field(default=0)
    #: The agent's `Agent.around_thread` hooks, which a batch calls in its own thread.
    thread_hooks: tuple[ThreadHook, ...] = field(default=(), repr=False)

    @property
    def agent(self) -> str:
        """The id of the agent that works on it."""
        return self.line.agent

    @property
    def scheduled_at(self) -> datetime | None:
        """When its schedule wanted it to start (UTC), however late that was; None without one."""
        return scheduled_time(self.id)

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
        """A context for a unit test that calls a handler as a function; ``progress`` and ``emit`` get what it reports
        and gives out, at once."""
        line = Lineage(id, id, agent="test.1")

        def report(_: TaskContext, value: Any) -> None:
            progress(value)

        loop, chunks = cast(Any, AtOnce()), _ToFunction(emit)
        return TaskContext(
            id, capability, attempt, failures, headers or {}, deadline, id, mesh, loop, report, chunks, line
        )

    def progress(self, done: Any, total: Any = None, note: str = "") -> None:
        """Report the progress of the task (from any thread); written at once when idle, else the newest of a burst."""
        value: dict[str, Any] = {"done": done}
        if total is not None:
            value["total"] = total
        if note:
            value["note"] = note
        self.loop.call_soon_threadsafe(self.report, self, value)

    def emit(self, chunk: Any) -> None:
        """Give out a part of the result while the task is at work, such as the next words of an answer; from any
        thread. ``task.stream()`` reads it elsewhere.

        Chunks are written in order, and before the outcome; those of 20 ms together. A thread waits here while more
        than 1 MiB is unwritten. An ``async def`` that gives out as much says ``await ctx.drain()`` between chunks:
        else they are dropped from there on, and readers get a StreamGap. Raises InvalidPayload, and PayloadTooLarge
        beyond 64 KiB.
        """
        self.chunks.give(self, codec.encode(chunk, what="chunk", limit=codec.CHUNK_BYTES))

    async def drain(self) -> None:
        """Wait until there is room for more chunks."""
        await self.chunks.drain(self)

    def spend(self, limit: str, tokens: float) -> None:
        """Say how many tokens of a limit with a rate the task has really used, such as those of a language model; from
        any thread. Several calls add up.

        The task took an estimate when it began (``cost=`` of its call, 1 unless given). When the attempt ends, however
        it ends, the difference is taken as well, or given back. Raises InvalidName, ConfigError.
        """
        self.chunks.spend(self, check_name(limit, "limit"), number(tokens, "tokens", least=0, most=10**9))

    def run(self, work: Coroutine[Any, Any, _Result], timeout: float | None = None) -> _Result:
        """From a handler in a thread: run ``work`` (such as ``ctx.mesh.enqueue(…)``) on the agent's loop and return its
        result.

        Work that waits when the attempt is asked to stop is cancelled, and CancelledError (of `concurrent.futures`)
        raised; what is begun afterwards, to tidy up, is not. Raises ConfigError in an ``async def`` handler, whose loop
        it would stop: there it is ``await work``; and in a process made by a fork.
        """
        home = self.mesh.store.home
        try:
            if asyncio._get_running_loop() is self.loop:
                raise ConfigError(
                    "ctx.run(…) waits, and would stop the agent's own loop for ever; it is for handlers in threads: "
                    "here write `await …`"
                )
            if home is not None:
                home.check_process()
        except ConfigError:
            work.close()
            raise
        line = self.line

        async def inherit() -> _Result:
            lineage.set(line)
            task = asyncio.current_task()
            assert task is not None
            if not self.cancel_requested:
                unlist(task)
            self.beside.add(task)
            self.waits.add(task)
            try:
                return await work
            finally:
                self.beside.discard(task)
                self.waits.discard(task)

        return wait_here(self.loop, inherit, timeout)
