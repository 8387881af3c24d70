"""Protects the agent's asyncio tasks from cancellation.

User code may cancel everything in `asyncio.all_tasks()`, so the agent's tasks are hidden from it.
"""

from __future__ import annotations

import asyncio
from asyncio import tasks
from collections.abc import Coroutine, Generator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar, cast

_Result = TypeVar("_Result")

#: The loop of the agent that runs the current code. Also set in the agent's threads.
agent_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("streammesh_agent_loop", default=None)


class AgentCoroutine:
    """Wraps the coroutine of a task that may await a user's future.

    If that future fails with GeneratorExit, asyncio throws it into the task, and Python closes all its coroutines
    before they can settle their work. This wrapper delivers it inside an exception group instead.
    """

    __slots__ = ("_work", "close", "send")

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work
        # Bind directly, so that stepping the task adds no Python call.
        self.send, self.close = work.send, work.close

    def throw(self, error: Any, *rest: Any) -> Any:
        if isinstance(error, GeneratorExit):
            error = BaseExceptionGroup("a future has failed", [error])
        return self._work.throw(error, *rest)

    def drop(self) -> None:
        """Leak the suspended coroutine, so that the next cancellation ends the task without resuming it."""
        # Garbage collection would close it, and code that swallows every exception would then loop forever.
        with suppress(ImportError, AttributeError):
            import ctypes

            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._work))
        self._work = nothing = asyncio.sleep(0)
        self.send, self.close = nothing.send, nothing.close

    def __await__(self) -> Generator[Any, None, Any]:
        return self._work.__await__()

    def __getattr__(self, name: str) -> Any:
        """Forward the name and frame, for `repr` and anyio."""
        return getattr(self._work, name)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return this thread's running event loop, or None. Unlike the public function, this does not raise."""
    return asyncio._get_running_loop()


def in_workflow() -> bool:
    """Return whether the current code runs in a workflow, without importing the workflow engine."""
    return getattr(asyncio._get_running_loop(), "of_a_run", False)


def unlisted(work: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
    """Start a task that is hidden from `asyncio.all_tasks()`. Loop teardown does not cancel it, so the caller must.

    This bypasses the loop's task factory, because a custom one may raise or start the task eagerly.
    """
    task = asyncio.Task(cast("Coroutine[Any, Any, _Result]", AgentCoroutine(work)), loop=asyncio.get_running_loop())
    unlist(task)
    return task


def unlisted_in(running: set[asyncio.Task[_Result]], work: Coroutine[Any, Any, _Result]) -> None:
    """Start an `unlisted` task, which is in ``running`` until it ends."""
    task = unlisted(work)
    running.add(task)
    task.add_done_callback(running.discard)


def cancel_once_started(task: asyncio.Task[Any], message: str | None = None) -> None:
    """Cancel a task, but only after its first step. Otherwise its ``finally`` would never run to free its slot."""
    work: Any = task.get_coro()
    if task.done() or work.cr_running or work.cr_suspended:
        task.cancel(message)
    else:
        task.get_loop().call_soon(task.cancel, message)


def background_task(work: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
    """Start a client's background task. Inside an agent it is `unlisted`. Elsewhere, loop teardown cancels it."""
    return unlisted(work) if agent_loop.get() is not None else asyncio.create_task(work)


def unlist(task: asyncio.Task[Any]) -> None:
    """Hide a task from `asyncio.all_tasks()` until it is `listed` again."""
    tasks._unregister_task(task)


def listed(task: asyncio.Task[Any]) -> None:
    """Return an abandoned task to `asyncio.all_tasks()`, so that loop teardown cancels it."""
    if not task.done():
        tasks._register_task(task)


async def run_to_completion(work: Coroutine[Any, Any, _Result]) -> _Result:
    """Run ``work`` to completion even if the current task is cancelled, and re-raise the cancellation afterwards."""
    task, interrupted = unlisted(work), None
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError as error:
        interrupted = error
        # Imported late because it is rarely needed. In a cancelled scope, anyio cancels the task on every loop
        # iteration unless an anyio scope shields it.
        from anyio import CancelScope

        with CancelScope(shield=True):
            while not task.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait({task})
    result = task.result()
    if interrupted is not None:
        raise interrupted
    return result
