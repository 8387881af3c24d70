"""Patches asyncio and logging so that workflows behave the same in every replay and on every Python version.

`install` applies the patches when a process first executes a workflow. Importing streammesh changes nothing. Each patch
checks for a workflow's loop, and calls the original for all other code. A module may have run ``from asyncio import
wait_for`` long before, so the patches replace code objects, methods and private globals, never public names.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import sys
import threading
from asyncio import tasks
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

from streammesh.errors import note_error_text
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask, cancel_again
from streammesh.runs.engine.cpython.event_loop import RunLoop, on_garbage_collection
from streammesh.runs.engine.cpython.refused_calls import install_audit_hook
from streammesh.runs.engine.sections import current_section

_GatheringFuture: Any = tasks._GatheringFuture  # type: ignore[attr-defined]
_WAIT_FOR: Any = tasks.wait_for
_lock = threading.Lock()
_installed = False
_original_wait_for: Any = None


def install() -> None:
    """Apply the patches, once per process."""
    global _installed, _original_wait_for
    with _lock:
        if _installed:
            return
        _wrap(logging.Logger, "handle", _skipping_replays)
        _wrap(tasks, "_GatheringFuture", _numbering_gathers)
        _wrap(tasks, "_wait", _checking_hashes)
        _wrap(asyncio.Lock, "acquire", _binding_to_the_run)
        _wrap(asyncio.Semaphore, "acquire", _binding_to_the_run)
        if sys.version_info < (3, 12):
            _original_wait_for = FunctionType(_WAIT_FOR.__code__, _WAIT_FOR.__globals__, _WAIT_FOR.__name__)
            _WAIT_FOR.__code__ = _wait_for_trampoline.__code__
        if sys.version_info < (3, 13):
            _wrap(asyncio.TaskGroup, "__aexit__", _keeping_cancellations)
        install_audit_hook(RunLoop, inside=RunLoop.within.__code__)
        # Registered twice: an interrupt sent during a collection is raised in the first call, and is dropped there.
        gc.callbacks += [on_garbage_collection, on_garbage_collection]
        _installed = True


def _wrap(owner: Any, name: str, wrapper: Callable[[Any], Any]) -> None:
    setattr(owner, name, wrapper(getattr(owner, name)))


def _skipping_replays(handle: Any) -> Any:
    """Log each line of a workflow once, and not again in a replay."""

    def handle_once(logger: logging.Logger, record: logging.LogRecord) -> None:
        loop = asyncio._get_running_loop()
        if not isinstance(loop, RunLoop) or not loop.replays:
            handle(logger, record)

    return handle_once


class _NumberedGather(_GatheringFuture):  # type: ignore[misc]
    """The future that `gather` returns, with a deterministic hash like that of RunTask."""

    def __init__(self, children: Any, *, loop: RunLoop) -> None:
        self._number = loop.next_number(0 if loop.layout_1_numbers else 1)
        super().__init__(children, loop=loop)
        for child in children:
            if isinstance(child, RunTask):
                child.is_gathered = True

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


def _numbering_gathers(original: Any) -> Any:
    return lambda children, *, loop: (_NumberedGather if isinstance(loop, RunLoop) else original)(children, loop=loop)


class _OrderedSet(set[Any]):
    """A set that iterates in the order of a list."""

    def __init__(self, members: set[Any], order: list[Any]) -> None:
        super().__init__(members)
        self._order = order

    def __iter__(self) -> Iterator[Any]:
        known = [member for member in self._order if member in self]
        return iter([*known, *self.difference(known)])


async def _in_order(order: list[Any], wait: Any) -> tuple[set[Any], set[Any]]:
    done, pending = await wait
    return _OrderedSet(done, order), _OrderedSet(pending, order)


def _checking_hashes(wait: Any) -> Any:
    """Make `asyncio.wait` reject futures that are hashed by address, because the order of their set would vary."""

    def checked_wait(futures: set[Any], timeout: float | None, return_when: str, loop: Any) -> Any:
        if isinstance(loop, RunLoop) and len(futures) > 1:
            if return_when == asyncio.FIRST_COMPLETED:
                # A sleep in such a wait acts as a timeout, which the SQL outbox does not hold.
                for future in futures:
                    if isinstance(future, RunTask):
                        future.is_raced = True
            by_address: Any = object.__hash__
            # Libraries create eager tasks without the loop, so the loop cannot give them a hash.
            eager = [task for task in futures if type(task) is asyncio.Task] if current_section.get() else []
            numbered = futures.difference(eager)
            if eager and all(type(future).__hash__ is not by_address for future in numbered):
                order = [*sorted(numbered, key=hash), *loop.adopt(eager)]
                return _in_order(order, wait(futures, timeout, return_when, loop))
            for kind in map(type, futures):
                if kind.__hash__ is by_address:
                    note_error_text()
                    raise TypeError(
                        f"in a workflow, asyncio.wait cannot mix a directly constructed {kind.__name__} with other "
                        "awaitables, because their order could differ in a replay; use asyncio.create_task(…) or "
                        "get_running_loop().create_future() instead"
                    )
        return wait(futures, timeout, return_when, loop)

    return checked_wait


def _binding_to_the_run(acquire: Any) -> Any:
    """Bind a lock to the first run that acquires it. A module-level lock would stay held while that run is parked."""

    @functools.wraps(acquire)
    def bound_acquire(self: Any) -> Any:
        if isinstance(asyncio._get_running_loop(), RunLoop):
            self._get_loop()
        return acquire(self)

    return bound_acquire


def _keeping_cancellations(aexit: Any) -> Any:
    """Make a TaskGroup keep an outside cancellation that coincides with a failure, as it does from Python 3.13."""

    async def exit_group(group: Any, *raised: Any) -> Any:
        parent, requested = group._parent_task, group._parent_cancel_requested
        try:
            return await aexit(group, *raised)
        except BaseException as error:
            if isinstance(group._loop, RunLoop) and error is not group._base_error:
                if group._parent_cancel_requested and not requested:
                    parent.uncancel()
                if isinstance(error, BaseExceptionGroup) and parent.cancelling():
                    cancel_again(parent)
            raise

    return exit_group


async def waited_for(awaitable: Any, timeout: float | None) -> Any:
    """Run `asyncio.wait_for` as in Python 3.12, without an extra task that would change the order of tasks.

    `code_location.maker` finds this function by its name.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, RunLoop):
        return await _original_wait_for(awaitable, timeout)
    if timeout is None or timeout > 0:
        if timeout and loop.layout_1_numbers:
            # Python 3.11 created a future here, and a task for a coroutine.
            loop.next_number(1 if asyncio.isfuture(awaitable) else 2)
        async with asyncio.timeout(timeout):
            return await awaitable
    future = asyncio.ensure_future(awaitable)
    if future.done():
        return future.result()
    await tasks._cancel_and_wait(future, loop=loop)  # type: ignore[attr-defined]
    try:
        return future.result()
    except asyncio.CancelledError as error:
        raise TimeoutError from error


async def _wait_for_trampoline(fut: Any, timeout: float | None) -> Any:
    # This code runs with the globals of asyncio.tasks.
    from streammesh.runs.engine.cpython.stdlib_patches import waited_for

    return await waited_for(fut, timeout)
