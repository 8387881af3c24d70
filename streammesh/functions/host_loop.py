"""Protects the application whose event loop serves an agent, as by ``await agent.serve(mesh)``, from handlers.

Under `agent.run()` the agent owns the loop and the end of the process, and `forced_exit` does this work. Here asyncio
would end the application at a SystemExit in any task of a handler, and Python would wait for ever for a thread that a
handler has left behind.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import signal
import threading
import time
import traceback
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from functools import cache, partial
from typing import Any

from streammesh.functions.forced_exit import LAST, MOMENT, flush_files
from streammesh.functions.guarded_call import Raised, ThreadCall, abandoned
from streammesh.functions.protected_tasks import agent_loop

__all__ = ["protect"]

_log = logging.getLogger("streammesh.agent")


def protect(loop: asyncio.AbstractEventLoop) -> None:
    """Protect the application of ``loop``, from now on. Tasks and threads that no agent has begun stay as they are."""
    if getattr(loop, "outlives_exits", False):
        return
    create, run, shut_down = loop.create_task, loop.run_in_executor, loop.shutdown_default_executor

    def create_task(coro: Any, **options: Any) -> asyncio.Task[Any]:
        if agent_loop.get() is not loop or not asyncio.iscoroutine(coro):
            return create(coro, **options)
        guarded: Any = _without_exit(coro)
        guarded.__qualname__ = getattr(coro, "__qualname__", guarded.__qualname__)
        task = create(guarded, **options)
        # A task that is cancelled before its first step never awaits the coroutine, and Python would warn of that.
        task.add_done_callback(lambda _: coro.close())
        return task

    def run_in_executor(executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        if executor is not None or agent_loop.get() is not loop:
            return run(executor, func, *args)
        call = ThreadCall(partial(func, *args))
        future = run(None, call)
        future.add_done_callback(lambda _: call.abandon())
        return future

    async def shutdown_default_executor(*args: Any, **options: Any) -> None:
        if agent_loop.get() is not loop:
            _detach_abandoned()
        await shut_down(*args, **options)

    # A loop of another library may allow no new attributes.
    with suppress(AttributeError):
        for one in (create_task, run_in_executor, shutdown_default_executor):
            setattr(loop, one.__name__, one)
        loop.outlives_exits = True  # type: ignore[attr-defined]
    _detach_at_exit()


async def _without_exit(work: Coroutine[Any, Any, Any]) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:
        if _is_of_a_signal(error):
            raise
        raise Raised(error) from error


def _is_of_a_signal(error: BaseException) -> bool:
    """Whether the application's handler of a signal has raised it, which has only interrupted this task."""
    handlers = (signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM))
    codes = [getattr(getattr(one, "func", one), "__code__", None) for one in handlers]
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


@cache
def _detach_at_exit() -> None:
    # These run in reverse order, so this one before `concurrent.futures` waits for its threads.
    with suppress(RuntimeError):
        threading._register_atexit(_detach_abandoned)  # type: ignore[attr-defined]


def _detach_abandoned() -> None:
    """Give abandoned calls LAST seconds; then nobody waits for their threads, as for daemons."""
    until = time.monotonic() + LAST
    while abandoned and time.monotonic() < until:
        time.sleep(0.01)
    calls = [*abandoned]
    threads: list[Any] = [thread for call in calls if (thread := call.thread) is not None]
    abandoned.clear()
    if threads:
        names = ", ".join(sorted(thread.name for thread in threads))
        _log.warning("still at work, and ended with the process: %s", names)
        # Such a thread keeps the application's modules, and Python does not close their files.
        atexit.register(flush_files)
        atexit.register(_interrupt, calls)
    for thread in threads:
        # Python has no public way to make a daemon of a thread that runs. These are the ways of 3.14, 3.13, and before.
        with suppress(AttributeError, RuntimeError):
            handle = getattr(thread, "_os_thread_handle", None) or getattr(thread, "_handle", None)
            (handle._set_done if handle is not None else thread._tstate_lock.release)()


def _interrupt(calls: list[ThreadCall]) -> None:
    """Raise SystemExit in those that still run Python: it aborts at its end where it stops a thread that prints."""
    with suppress(ImportError, AttributeError):
        import ctypes

        for thread in filter(None, (call.thread for call in calls)):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(SystemExit))
        time.sleep(MOMENT)
