"""Tasks that `asyncio.all_tasks()` does not list: users' code may cancel all tasks there, and the agent goes on. And
work that is done to its end, whoever cancels the task that waits for it."""

from __future__ import annotations

import asyncio
from asyncio import tasks
from collections.abc import Coroutine, Generator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar, cast

_Result = TypeVar("_Result")

#: The loop of the agent that runs the current code, also in the agent's threads.
agent_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("streammesh_agent_loop", default=None)


class AgentCoroutine:
    """A coroutine for a task that may await a future of users' code. Where such a future has a GeneratorExit, asyncio
    throws it into the task, and Python closes every coroutine there: none of them could settle its work. Here it
    arrives in a group, as any other error does."""

    __slots__ = ("_work", "close", "send")

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work
        # No Python runs for a step of the task.
        self.send, self.close = work.send, work.close

    def throw(self, error: Any, *rest: Any) -> Any:
        if issubclass(type(error), GeneratorExit):
            error = BaseExceptionGroup("a future has failed", [error])
        return self._work.throw(error, *rest)

    def drop(self) -> None:
        """Leave the coroutine where it waits, for ever: the next cancellation ends its task without it."""
        # Python would close it when it collects it, and code that swallows every error would then run without end.
        with suppress(ImportError, AttributeError):
            import ctypes

            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._work))
        self._work = nothing = asyncio.sleep(0)
        self.send, self.close = nothing.send, nothing.close

    def __await__(self) -> Generator[Any, None, Any]:
        return self._work.__await__()

    def __getattr__(self, name: str) -> Any:
        """Its name and frame, for `repr` and anyio."""
        return getattr(self._work, name)


def in_workflow() -> bool:
    """Whether the current code runs on the loop of a run. A client asks that without importing the engine of runs."""
    return getattr(asyncio._get_running_loop(), "of_a_run", False)


def unlisted(work: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
    """Begin a task that `asyncio.all_tasks()` does not list. The caller has to end it: no teardown of the loop does.

    Not by the loop's factory of tasks, which the application may set: it may raise, or begin the work at once.
    """
    task = asyncio.Task(cast("Coroutine[Any, Any, _Result]", AgentCoroutine(work)), loop=asyncio.get_running_loop())
    unlist(task)
    return task


def cancel_in_its_body(task: asyncio.Task[Any], why: str | None = None) -> None:
    """Cancel a task; one that has not had its first step, right after that. Else asyncio would end it before its first
    line, and no ``finally`` of it would free its slot."""
    work: Any = task.get_coro()
    if task.done() or work.cr_running or work.cr_suspended:
        task.cancel(why)
    else:
        task.get_loop().call_soon(task.cancel, why)


def behind(work: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
    """Begin a task of a client: `unlisted` where it works for an agent;
    elsewhere the teardown of the application's loop ends it."""
    return unlisted(work) if agent_loop.get() is not None else asyncio.create_task(work)


def unlist(task: asyncio.Task[Any]) -> None:
    """Take a task out of `asyncio.all_tasks()`, until it is `listed`."""
    tasks._unregister_task(task)


def listed(task: asyncio.Task[Any]) -> None:
    """Put a task back when nobody here waits for it any more: the teardown of the loop ends it."""
    if not task.done():
        tasks._register_task(task)


async def in_full(work: Coroutine[Any, Any, _Result]) -> _Result:
    """Do ``work`` to its end, however often the current task is cancelled meanwhile; that is raised afterwards."""
    task, interrupted = unlisted(work), None
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError as error:
        interrupted = error
        # Here, since few programs need it. In a cancelled scope, anyio cancels a task at each turn of the loop, unless
        # a scope of anyio's own shields it.
        from anyio import CancelScope

        with CancelScope(shield=True):
            while not task.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait({task})
    result = task.result()
    if interrupted is not None:
        raise interrupted
    return result
