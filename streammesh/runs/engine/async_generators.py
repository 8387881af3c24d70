"""Tracks a workflow's started async generators, and the tasks that close them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, MutableMapping
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, ref

Generator = AsyncGenerator[Any, Any]


async def aclose(generator: Generator) -> None:
    """``generator.aclose()`` as a coroutine."""
    await generator.aclose()


class AsyncGenerators:
    """The async generators of a loop. No result depends on garbage collection timing, which differs in a replay."""

    def __init__(self) -> None:
        self._held: MutableMapping[Generator, None] = {}
        self._found: list[Generator] = []
        #: The number and task of each generator, by ID, because weak references are cleared before finalization.
        self._origins: dict[int, tuple[int, ref[asyncio.Task[Any]] | None]] = {}
        self._numbers = count()
        #: The running tasks that each close a generator.
        self.closing: set[asyncio.Task[Any]] = set()

    def __bool__(self) -> bool:
        return bool(self._held or self._found or self.closing)

    def begun(self, generator: Generator) -> None:
        """Register a generator when the current task first iterates it."""
        task = asyncio.current_task()
        # Created lazily, because weak dictionaries are slow to create.
        self._held = self._held or WeakKeyDictionary()
        self._held[generator] = None
        self._origins[id(generator)] = next(self._numbers), ref(task) if task else None

    def found(self, generator: Generator) -> None:
        """Keep a garbage-collected generator until the run ends."""
        self._found.append(generator)

    def close(self, generator: Generator) -> None:
        """Close a generator in a task, as asyncio does."""
        self._held.pop(generator, None)
        if generator in self._found:
            self._found.remove(generator)
        task = asyncio.get_running_loop().create_task(aclose(generator))
        task.add_done_callback(self.closing.discard)
        self.closing.add(task)

    def give_up(self) -> None:
        """Let the run end without the closing tasks, which wait for something that cannot happen."""
        while self.closing:
            message = (
                "the `finally` of an async generator waits for something that cannot happen, and is skipped; "
                "close the generator while the workflow's tasks still run: `async with contextlib.aclosing(...)`"
            )
            self.closing.pop().get_loop().call_exception_handler({"message": message})

    def left(self, *, by_all: bool) -> list[Generator]:
        """Return the idle, unfinished generators, newest first.

        Unless ``by_all``, skip those whose task is still running, because they may be open context managers.
        """
        begun: list[Any] = self.all()
        idle = [generator for generator in begun if generator.ag_frame is not None and not generator.ag_running]
        idle.sort(key=lambda generator: self._origins[id(generator)][0], reverse=True)
        return idle if by_all else [generator for generator in idle if not self._is_in_use(generator)]

    def _is_in_use(self, generator: Generator) -> bool:
        owner = self._origins[id(generator)][1]
        task = owner() if owner else None
        return task is not None and not task.done()

    def all(self) -> list[Generator]:
        """Return all referenced generators, including finished ones."""
        return [*self._held, *self._found]

    def held(self) -> list[Generator]:
        """Return the generators that have not been garbage-collected."""
        return [*self._held]

    def clear(self) -> None:
        self._held.clear()
        self._found, self.closing = [], set()
