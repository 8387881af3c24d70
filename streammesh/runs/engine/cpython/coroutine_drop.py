"""Frees coroutines that wait, without running any more of their code.

A run that is parked has not ended, so its `finally` blocks may not run; yet nothing of it may stay in memory. When
CPython frees a coroutine that waits, it closes it: GeneratorExit is raised where it waits, and every `finally` runs.
CPython does so once for each object, and sets a mark in the object's header; it frees an object with that mark without
closing it. So this module sets the mark, under the interpreter's lock, on the objects that are about to be freed.
Measured against closing: it costs the same 15 to 25 us, where keeping a coroutine would cost 0.6 KB and its locals, for
each time that a run is parked.

`drop` first tries it on a coroutine of its own, and does nothing where the mark does not work (an interpreter without a
lock).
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

__all__ = [
    "drop",
]


async def _items() -> AsyncGenerator[None]:
    yield


async def _waits(step: Any) -> None:
    await step


def _kinds() -> set[type]:
    """The types of the objects that a coroutine waits for in `async for`, and in an __await__ of another coroutine;
    they have no names."""
    generator = _items()
    step = generator.asend(None)
    steps: list[Any] = [step, generator.athrow(GeneratorExit()), anext(generator, None)]
    steps.append(_waits(step).__await__())
    for one in steps:
        one.close()
    return {*map(type, steps)}


#: Objects that run code of their own when they are freed.
_FRAMES = frozenset((CoroutineType, GeneratorType, AsyncGeneratorType))
#: Objects that lead to such an object: blocks of `with`, and the things that are awaited in them.
_WAYS = _FRAMES | {
    MethodType,
    asyncio.Timeout,
    asyncio.TaskGroup,
    CellType,
    tuple,
    list,
    deque,
    *_kinds(),
}
#: Blocks of `with` that change the whole process: they are left, else everybody would have their changes for ever.
_FOR_ALL = frozenset((contextlib.redirect_stdout, contextlib.redirect_stderr, warnings.catch_warnings))
_COLLECTIONS = frozenset((tuple, list, deque))
#: Context managers that hold generators. Libraries such as OpenTelemetry subclass them.
_MANAGERS = (contextlib._GeneratorContextManagerBase, contextlib._BaseExitStack)
#: From the address of an object back to the lowest byte of the word that holds the mark, and the mark.
_BACK, _MARK = 8, 1
#: The longest collection that is searched, and the most objects for each task; objects beyond them are closed.
_LONGEST, _MOST = 100, 2_000


def drop(tasks: Iterable[asyncio.Task[Any]], generators: Iterable[Any]) -> bool:
    """Let these unfinished tasks and async generators run no code when they are freed, which is as soon as nobody
    refers to them. False where this cannot be done."""
    if not _works():
        return False
    ways: list[Any] = list(generators)
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        ways.append(task.get_coro())
        for future in (task, task._fut_waiter):  # type: ignore[attr-defined]
            if future is None:
                continue
            # Otherwise the task, its frames and the future it waits for would hold each other until the collector
            # comes.
            for callback, _ in future._callbacks or ():
                future.remove_done_callback(callback)
            # From Python 3.14 on a future knows who awaits it.
            for waiter in getattr(future, "_asyncio_awaited_by", None) or ():
                asyncio.future_discard_from_awaited_by(future, waiter)  # type: ignore[attr-defined]
    blocks: list[Any] = []
    _mark(_frames(ways, blocks))
    for block in reversed(blocks):
        block.__exit__(None, None, None)
    return True


def _frames(ways: list[Any], blocks: list[Any]) -> list[Any]:
    """The objects in ``ways`` that would run code when they are freed: awaited objects, generators, and the given ones.
    References that would keep their tasks alive are removed on the way. ``ways`` is emptied, and ``blocks`` gets the
    open blocks of `with` that change the whole process, outer ones first."""
    frames, seen, most = [], {*map(id, ways)}, _MOST * len(ways)
    while ways:
        way = ways.pop()
        kind = type(way)
        if kind in _FRAMES:
            frames.append(way)
        elif kind is asyncio.Timeout:
            way._task = None
            continue
        elif kind is asyncio.TaskGroup:
            way._parent_task = None
            continue
        elif kind in _COLLECTIONS and len(way) > _LONGEST:
            continue
        found = gc.get_referents(way)
        if kind is CellType and found and isinstance(found[0], asyncio.Task):
            del way.cell_contents
        elif kind not in _WAYS:
            found = [*way.__dict__.values()]
        for one in found:
            made = type(one)
            if made is MethodType and type(one.__self__) in _FOR_ALL:
                blocks.append(one.__self__)
            elif made in _FOR_ALL and kind in _FRAMES and _is_open(one, found):
                blocks.append(one)
            if (made in _WAYS or issubclass(made, _MANAGERS)) and id(one) not in seen:
                seen.add(id(one))
                if len(seen) < most:
                    ways.append(one)
    return frames


def _is_open(block: Any, found: list[Any]) -> bool:
    """Whether a frame that holds ``found`` is in ``block``. Up to Python 3.13 it holds a method that leaves the block;
    from 3.14 on, the block and its function."""
    leave = type(block).__exit__
    return any(one is leave for one in found)


def _mark(frames: list[Any]) -> None:
    import ctypes

    cells = [ctypes.c_ubyte.from_address(id(frame) - _BACK) for frame in frames]
    # In one call, without a bytecode in between: neither another thread nor the collector runs between reading and
    # writing.
    deque(map(setattr, cells, repeat("value"), map(or_, map(attrgetter("value"), cells), repeat(_MARK))), maxlen=0)


@cache
def _works() -> bool:
    """Whether the mark works in this interpreter: tried once, on a coroutine."""
    ran = []

    async def tried() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            ran.append(1)

    if not hasattr(gc, "is_finalized") or _free_threaded():
        return False
    one = tried()
    one.send(None)
    before = gc.is_finalized(one)
    try:
        _mark(_frames([one], []))
    except (ImportError, ValueError):
        return False
    after = gc.is_finalized(one)
    del one
    return (before, after, ran) == (False, True, [])


def _free_threaded() -> bool:
    import sysconfig

    return bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
