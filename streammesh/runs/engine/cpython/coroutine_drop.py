"""Frees suspended coroutines without running their ``finally`` blocks.

A parked run has not ended, so its cleanup code must not run, but its memory must be freed. CPython closes a suspended
coroutine when it frees it, unless the "finalized" bit in the object's GC header is set. This module sets that bit while
holding the GIL. `drop` first tests the technique, and does nothing if it fails, as on free-threaded builds.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import warnings
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from functools import cache
from itertools import repeat
from operator import attrgetter, or_
from types import AsyncGeneratorType, CellType, CoroutineType, GeneratorType, MethodType
from typing import Any


async def _items() -> AsyncGenerator[None]:
    yield


async def _waits(step: Any) -> None:
    await step


def _kinds() -> set[type]:
    """Return the unnamed types that a coroutine awaits in ``async for`` and ``__await__``."""
    generator = _items()
    step = generator.asend(None)
    steps: list[Any] = [step, generator.athrow(GeneratorExit()), anext(generator, None)]
    steps.append(_waits(step).__await__())
    for obj in steps:
        obj.close()
    return {*map(type, steps)}


#: Objects that run code of their own when they are freed.
_FRAMES = frozenset((CoroutineType, GeneratorType, AsyncGeneratorType))
#: Context managers that refer back to their task, with the attribute that does.
_TASK_ATTRIBUTES: dict[type, str] = {asyncio.Timeout: "_task", asyncio.TaskGroup: "_parent_task"}
#: Objects that may lead to one of `_FRAMES`: context managers, containers and awaitables.
_TRAVERSED_TYPES = _FRAMES | {
    MethodType,
    *_TASK_ATTRIBUTES,
    CellType,
    tuple,
    list,
    deque,
    *_kinds(),
}
#: Context managers that change the whole process. They are exited, or the change would be permanent.
_PROCESS_WIDE_MANAGERS = frozenset((contextlib.redirect_stdout, contextlib.redirect_stderr, warnings.catch_warnings))
_COLLECTIONS = frozenset((tuple, list, deque))
#: Context managers that hold generators. Libraries such as OpenTelemetry subclass them.
_MANAGERS = (contextlib._GeneratorContextManagerBase, contextlib._BaseExitStack)
#: The offset of the finalized bit's byte before the object, and the bit.
_BACK, _MARK = 8, 1
#: Objects beyond these limits are closed normally.
_MAX_COLLECTION_SIZE, _MAX_OBJECTS_PER_TASK = 100, 2_000


def drop(tasks: Iterable[asyncio.Task[Any]], generators: Iterable[Any]) -> bool:
    """Prevent these tasks and async generators from running code when they are freed. Return False if unsupported."""
    if not _works():
        return False
    pending: list[Any] = list(generators)
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        pending.append(task.get_coro())
        for future in (task, task._fut_waiter):  # type: ignore[attr-defined]
            if future is None:
                continue
            # Break the cycle between the task, its frames and its future, so that they are freed immediately.
            for callback, _ in future._callbacks or ():
                future.remove_done_callback(callback)
            # From Python 3.14, a future refers to the tasks that await it.
            for waiter in getattr(future, "_asyncio_awaited_by", None) or ():
                asyncio.future_discard_from_awaited_by(future, waiter)  # type: ignore[attr-defined]
    blocks: list[Any] = []
    _mark(_frames(pending, blocks))
    for block in reversed(blocks):
        block.__exit__(None, None, None)
    return True


def _frames(pending: list[Any], blocks: list[Any]) -> list[Any]:
    """Return the coroutines and generators reachable from ``pending``, and break their cycles with tasks.

    Empties ``pending``. Adds the open ``with`` blocks that affect the whole process to ``blocks``, outermost first.
    """
    frames, seen, most = [], {*map(id, pending)}, _MAX_OBJECTS_PER_TASK * len(pending)
    while pending:
        way = pending.pop()
        kind = type(way)
        if kind in _FRAMES:
            frames.append(way)
        elif kind in _TASK_ATTRIBUTES:
            setattr(way, _TASK_ATTRIBUTES[kind], None)
            continue
        elif kind in _COLLECTIONS and len(way) > _MAX_COLLECTION_SIZE:
            continue
        found = gc.get_referents(way)
        if kind is CellType and found and isinstance(found[0], asyncio.Task):
            del way.cell_contents
        elif kind not in _TRAVERSED_TYPES:
            found = [*way.__dict__.values()]
        for obj in found:
            made = type(obj)
            if made is MethodType and type(obj.__self__) in _PROCESS_WIDE_MANAGERS:
                blocks.append(obj.__self__)
            elif made in _PROCESS_WIDE_MANAGERS and kind in _FRAMES and _is_open(obj, found):
                blocks.append(obj)
            if (made in _TRAVERSED_TYPES or issubclass(made, _MANAGERS)) and id(obj) not in seen:
                seen.add(id(obj))
                if len(seen) < most:
                    pending.append(obj)
    return frames


def _is_open(block: Any, found: list[Any]) -> bool:
    """Return whether a frame with the referents ``found`` is inside ``block``, on Python 3.14 and later."""
    leave = type(block).__exit__
    return any(obj is leave for obj in found)


def _mark(frames: list[Any]) -> None:
    import ctypes

    cells = [ctypes.c_ubyte.from_address(id(frame) - _BACK) for frame in frames]
    # One call without bytecode, so no other thread or collection can run between the read and the write.
    deque(map(setattr, cells, repeat("value"), map(or_, map(attrgetter("value"), cells), repeat(_MARK))), maxlen=0)


@cache
def _works() -> bool:
    """Test the technique once, on a coroutine."""
    ran = []

    async def tried() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            ran.append(1)

    if not hasattr(gc, "is_finalized") or _free_threaded():
        return False
    obj = tried()
    obj.send(None)
    before = gc.is_finalized(obj)
    try:
        _mark(_frames([obj], []))
    except (ImportError, ValueError):
        return False
    after = gc.is_finalized(obj)
    del obj
    return (before, after, ran) == (False, True, [])


def _free_threaded() -> bool:
    import sysconfig

    return bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
