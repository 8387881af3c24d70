"""Protects the application whose event loop serves an agent, as by ``await agent.serve(mesh)``, from handlers.

Under `agent.run()` the agent owns the loop, and `forced_exit` does this work. Here asyncio would end the application at
a SystemExit in any task of a handler, and would wait for ever for a task that swallows its cancellation. In the other
direction, the application's own exit at a signal is no failure of the handler that it interrupts.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import signal
import threading
import traceback
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from streammesh.runtime.forced_exit import LAST, MOMENT, flush_files
from streammesh.runtime.guarded_call import Raised, ThreadCall, abandoned
from streammesh.runtime.host_exit import detach_abandoned, serves
from streammesh.runtime.protected_tasks import AgentCoroutine, agent_loop, in_workflow, unlist
from streammesh.runtime.to_thread_executor import warn_of_left

_SIGNALS = (signal.SIGINT, signal.SIGTERM)

_log = logging.getLogger("streammesh.agent")


def protect(loop: asyncio.AbstractEventLoop) -> None:
    """Protect the application of ``loop``, from now on. Tasks and threads that no agent has begun stay as they are."""
    if hasattr(loop, "outlives_exits") or hasattr(loop, "hosts_agents"):
        return
    create, run, shut_down = loop.create_task, loop.run_in_executor, loop.shutdown_default_executor
    until = loop.run_until_complete

    def create_task(coro: Any, **options: Any) -> asyncio.Task[Any]:
        if agent_loop.get() is not loop or not asyncio.iscoroutine(coro):
            return create(coro, **options)
        guarded: Any = _without_exit(coro)
        guarded.__qualname__ = getattr(coro, "__qualname__", guarded.__qualname__)
        task: asyncio.Task[Any] = create(AgentCoroutine(guarded), **options)
        # A task that is cancelled before its first step never awaits the coroutine, and Python would warn of that.
        task.add_done_callback(lambda _: guarded.cr_frame or coro.close())
        return task

    def run_in_executor(executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        if executor is not None or agent_loop.get() is not loop:
            return run(executor, func, *args)
        call = ThreadCall(partial(func, *args))
        future = run(None, call)
        future.add_done_callback(lambda _: _abandon(call))
        return future

    async def shutdown_default_executor(*args: Any, **options: Any) -> None:
        if agent_loop.get() is not loop:
            detach_abandoned()
        await shut_down(*args, **options)

    def run_until_complete(future: Any) -> Any:
        # So `asyncio.run` and its like end a loop: they cancel all tasks, and then wait for them.
        tasks = asyncio.all_tasks(loop) if asyncio.isfuture(future) and not loop.is_running() else set()
        if not tasks or not all(task.cancelling() for task in tasks):
            return until(future)
        ending = asyncio.Task(_end_left_tasks(loop), loop=loop)
        unlist(ending)
        try:
            result = until(future)
            if not serves(loop):
                until(ending)
            return result
        finally:
            if ending.cancel():
                with suppress(asyncio.CancelledError):
                    until(ending)

    # A loop of another library may allow no new attributes.
    with suppress(AttributeError):
        for one in (create_task, run_in_executor, shutdown_default_executor, run_until_complete):
            setattr(loop, one.__name__, one)
        loop.hosts_agents = True  # type: ignore[attr-defined]


def _abandon(call: ThreadCall) -> None:
    call.abandon()
    if call in abandoned:
        warn_of_left(len(abandoned))


async def _end_left_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """When the agents of a loop that ends have left, give the tasks of their handlers LAST seconds. Drop the rest."""
    while serves(loop):  # noqa: ASYNC110
        await asyncio.sleep(MOMENT / 10)

    def left() -> dict[asyncio.Task[Any], AgentCoroutine]:
        return {task: work for task in asyncio.all_tasks() if isinstance(work := task.get_coro(), AgentCoroutine)}

    if tasks := left():
        for task in tasks:
            # A second cancellation would cut its clean-up.
            if not task.cancelling():
                task.cancel()
        await asyncio.wait(tasks, timeout=LAST)
    if tasks := left():
        names = ", ".join(sorted(work.__qualname__ for work in tasks.values()))
        _log.warning("still at work, and ended with the process: %s", names)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=MOMENT)
    if tasks := left():
        # They keep the application's modules, and Python does not close their files.
        atexit.register(flush_files)
        for task, work in tasks.items():
            work.drop()
            task.cancel()
        await asyncio.wait(tasks, timeout=LAST)


async def _without_exit(work: Coroutine[Any, Any, Any]) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:
        if _is_of_a_signal(error):
            raise
        raise Raised(error) from error


def _is_of_a_signal(error: BaseException) -> bool:
    """Whether the application's handler of a signal has raised it, which has only interrupted this task."""
    handlers = (signal.getsignal(number) for number in _SIGNALS)
    codes = [getattr(getattr(one, "func", one), "__code__", None) for one in handlers]
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


# -- signals


class _DeferredExit:
    """The application's ``handler`` of a signal. Where it interrupts an agent's code, its SystemExit or
    KeyboardInterrupt is raised by the next turn of ``loop``, and so ends the application. Where the loop does not come
    so far, a second signal raises at once."""

    def __init__(self, handler: Callable[..., Any], loop: asyncio.AbstractEventLoop) -> None:
        self.__wrapped__ = handler
        self.loop = loop
        self._waits = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.__wrapped__(number, frame)
        except (SystemExit, KeyboardInterrupt) as error:
            if self._waits or not self.loop.is_running() or not (agent_loop.get() is self.loop or in_workflow()):
                raise
            self._waits = True
            self.loop.call_soon_threadsafe(self._raise, error)

    def _raise(self, error: BaseException) -> None:
        self._waits = False
        raise error

    def __getattr__(self, name: str) -> Any:
        """Libraries find their server by the `__self__` of its handler."""
        return getattr(self.__wrapped__, name)


def _gets_signals(loop: asyncio.AbstractEventLoop) -> bool:
    return hasattr(loop, "hosts_agents") and threading.current_thread() is threading.main_thread()


def defer_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the handlers that the application has now for SIGINT and SIGTERM, until `restore_exits`."""
    for number in _SIGNALS if _gets_signals(loop) else ():
        handler = signal.getsignal(number)
        module = getattr(getattr(handler, "func", handler), "__module__", None) or ""
        # Those of event loops do their work on the loop, and look whether they are still in their place.
        if (
            callable(handler)
            and not isinstance(handler, _DeferredExit)
            and not module.startswith(("asyncio.", "uvloop"))
        ):
            signal.signal(number, _DeferredExit(handler, loop))


def restore_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Give the application its handlers back, unless another agent serves on ``loop``."""
    for number in _SIGNALS if _gets_signals(loop) and not serves(loop) else ():
        if isinstance(handler := signal.getsignal(number), _DeferredExit):
            signal.signal(number, handler.__wrapped__)
