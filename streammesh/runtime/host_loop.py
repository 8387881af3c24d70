"""Protects an application that embeds an agent with ``await agent.serve(mesh)`` from the agent's handlers.

Without this, a SystemExit in a handler's task would end the application, and a task that ignores cancellation would
block its exit. Conversely, an exit raised by the application's signal handler must not fail the task that it
interrupts. With `agent.run()`, the agent owns the loop and `forced_exit` does this job.
"""

from __future__ import annotations

import asyncio
import atexit
import signal
import threading
import traceback
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from streammesh.runtime import handler_threads
from streammesh.runtime.forced_exit import EXIT_WAIT_S, IDLE_EXIT_S, flush_files, warn_abandoned_at_exit
from streammesh.runtime.guarded_call import Raised, ThreadCall, abandoned
from streammesh.runtime.host_exit import detach_abandoned, serves
from streammesh.runtime.protected_tasks import AgentCoroutine, agent_loop, in_workflow, unlist
from streammesh.runtime.to_thread_executor import THREADS, warn_abandoned_calls

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def protect(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the methods of ``loop``. Tasks and threads that were not started by an agent are unaffected."""
    if hasattr(loop, "outlives_exits") or hasattr(loop, "hosts_agents"):
        return
    create, run, shut_down = loop.create_task, loop.run_in_executor, loop.shutdown_default_executor
    run_until = loop.run_until_complete
    daemons = handler_threads.DaemonPool(THREADS, "asyncio") if handler_threads.NEEDS_DAEMONS else None
    calls: set[asyncio.Future[Any]] = set()

    def create_task(coro: Any, **options: Any) -> asyncio.Task[Any]:
        if agent_loop.get() is not loop or not asyncio.iscoroutine(coro):
            return create(coro, **options)
        guarded: Any = _without_exit(coro)
        guarded.__qualname__ = getattr(coro, "__qualname__", guarded.__qualname__)
        task: asyncio.Task[Any] = create(AgentCoroutine(guarded), **options)
        # A task cancelled before its first step never awaits the coroutine, which would cause a RuntimeWarning.
        task.add_done_callback(lambda _: guarded.cr_frame or coro.close())
        return task

    def run_in_executor(executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        if executor is not None or agent_loop.get() is not loop:
            return run(executor, func, *args)
        call = ThreadCall(partial(func, *args))
        calls.add(future := run(daemons, call))
        future.add_done_callback(calls.discard)
        future.add_done_callback(lambda _: _abandon(call))
        return future

    async def shutdown_default_executor(*args: Any, **options: Any) -> None:
        if agent_loop.get() is not loop:
            await _close(daemons, calls)
            detach_abandoned()
        await shut_down(*args, **options)

    def run_until_complete(future: Any) -> Any:
        # Detect the teardown of `asyncio.run`, which cancels all tasks and then waits for them.
        tasks = asyncio.all_tasks(loop) if asyncio.isfuture(future) and not loop.is_running() else set()
        if not tasks or not all(task.cancelling() for task in tasks):
            return run_until(future)
        return _run_teardown(loop, run_until, future)

    # Third-party loops may not allow new attributes.
    with suppress(AttributeError):
        for wrapper in (create_task, run_in_executor, shutdown_default_executor, run_until_complete):
            setattr(loop, wrapper.__name__, wrapper)
        loop.hosts_agents = True  # type: ignore[attr-defined]


async def _close(daemons: Executor | None, calls: set[asyncio.Future[Any]]) -> None:
    """Wait for the calls that were not cancelled, as the default executor would."""
    if daemons is not None:
        daemons.shutdown(wait=False)
        if calls:
            await asyncio.wait(calls)


def _abandon(call: ThreadCall) -> None:
    call.abandon()
    if call in abandoned:
        warn_abandoned_calls(len(abandoned))


def _run_teardown(loop: asyncio.AbstractEventLoop, run_until: Callable[[Any], Any], future: Any) -> Any:
    """Run the loop until ``future`` is done, and meanwhile end the tasks that would block it."""
    cleanup = asyncio.Task(_end_remaining_tasks(loop), loop=loop)
    unlist(cleanup)
    try:
        result = run_until(future)
        if not serves(loop):
            run_until(cleanup)
        return result
    finally:
        if cleanup.cancel():
            with suppress(asyncio.CancelledError):
                run_until(cleanup)


async def _end_remaining_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """At loop teardown, wait for the agents to stop, then cancel their handlers' tasks and drop any that remain."""
    while serves(loop):  # noqa: ASYNC110
        await asyncio.sleep(IDLE_EXIT_S / 10)

    def remaining() -> dict[asyncio.Task[Any], AgentCoroutine]:
        return {task: work for task in asyncio.all_tasks() if isinstance(work := task.get_coro(), AgentCoroutine)}

    if tasks := remaining():
        for task in tasks:
            # A second cancellation would interrupt its cleanup.
            if not task.cancelling():
                task.cancel()
        await asyncio.wait(tasks, timeout=EXIT_WAIT_S)
    if tasks := remaining():
        warn_abandoned_at_exit(sorted(work.__qualname__ for work in tasks.values()))
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=IDLE_EXIT_S)
    if tasks := remaining():
        # Dropped tasks keep the application's modules alive, so Python does not flush their files.
        atexit.register(flush_files)
        for task, work in tasks.items():
            work.drop()
            task.cancel()
        await asyncio.wait(tasks, timeout=EXIT_WAIT_S)


async def _without_exit(work: Coroutine[Any, Any, Any]) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:
        if _raised_by_signal_handler(error):
            raise
        raise Raised(error) from error


def _raised_by_signal_handler(error: BaseException) -> bool:
    """Return whether ``error`` came from the application's signal handler, which merely interrupted this task."""
    handlers = (signal.getsignal(number) for number in _SIGNALS)
    codes = [getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers]
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


# -- signals


class _DeferredExit:
    """Wraps the application's signal handler.

    If it raises SystemExit or KeyboardInterrupt while agent code runs, the exception is re-raised from the next loop
    iteration, where it ends the application. If the loop is blocked, a second signal raises immediately.
    """

    def __init__(self, handler: Callable[..., Any], loop: asyncio.AbstractEventLoop) -> None:
        self.__wrapped__ = handler
        self.loop = loop
        self._pending = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.__wrapped__(number, frame)
        except (SystemExit, KeyboardInterrupt) as error:
            if self._pending or not self.loop.is_running() or not (agent_loop.get() is self.loop or in_workflow()):
                raise
            self._pending = True
            self.loop.call_soon_threadsafe(self._raise, error)

    def _raise(self, error: BaseException) -> None:
        self._pending = False
        raise error

    def __getattr__(self, name: str) -> Any:
        """Forward attributes, because some libraries find their server through the handler's `__self__`."""
        return getattr(self.__wrapped__, name)


def _gets_signals(loop: asyncio.AbstractEventLoop) -> bool:
    return hasattr(loop, "hosts_agents") and threading.current_thread() is threading.main_thread()


def defer_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the application's current SIGINT and SIGTERM handlers until `restore_exits` is called."""
    for number in _SIGNALS if _gets_signals(loop) else ():
        handler = signal.getsignal(number)
        module = getattr(getattr(handler, "func", handler), "__module__", None) or ""
        # The handlers of event loops already defer their work, and check that they are still installed.
        if (
            callable(handler)
            and not isinstance(handler, _DeferredExit)
            and not module.startswith(("asyncio.", "uvloop"))
        ):
            signal.signal(number, _DeferredExit(handler, loop))


def restore_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Restore the application's signal handlers, unless another agent is serving on ``loop``."""
    for number in _SIGNALS if _gets_signals(loop) and not serves(loop) else ():
        if isinstance(handler := signal.getsignal(number), _DeferredExit):
            signal.signal(number, handler.__wrapped__)
