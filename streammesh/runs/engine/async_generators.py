"""The async generators of a workflow that have begun, and the tasks that close them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, MutableMapping
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, ref

__all__ = ["AsyncGenerators", "aclose"]

Generator = AsyncGenerator[Any, Any]


async def aclose(generator: Generator) -> None:
    """``generator.aclose()`` as a coroutine."""
    await generator.aclose()


class AsyncGenerators:
    """Those of one loop. No answer depends on when the collector finds one: in a replay that is another time."""

    def __init__(self) -> None:
        self._held: MutableMapping[Generator, None] = {}
        self._found: list[Generator] = []
        #: By id, since the collector clears weak references before it tells: its number, and the task that began it.
        self._origins: dict[int, tuple[int, ref[asyncio.Task[Any]] | None]] = {}
        self._numbers = count()
        #: The unfinished tasks that close one each.
        self.closing: set[asyncio.Task[Any]] = set()

    def __bool__(self) -> bool:
        return bool(self._held or self._found or self.closing)

    def begun(self, generator: Generator) -> None:
        """The current task takes its first item."""
        task = asyncio.current_task()
        # Most runs have none, and weak collections take long to make.
        self._held = self._held or WeakKeyDictionary()
        self._held[generator] = None
        self._origins[id(generator)] = next(self._numbers), ref(task) if task else None

    def found(self, generator: Generator) -> None:
        """The collector has found it: it waits for the end of the run."""
        self._found.append(generator)

    def close(self, generator: Generator) -> None:
        """Close it as asyncio does, in a task."""
        self._held.pop(generator, None)
        if generator in self._found:
            self._found.remove(generator)
        task = asyncio.get_running_loop().create_task(aclose(generator))
        task.add_done_callback(self.closing.discard)
        self.closing.add(task)

    def give_up(self) -> None:
        """Let the run end without the tasks that close generators: they wait for something that cannot come."""
        while self.closing:
            said = (
                "the `finally` of an async generator waits for what nothing can bring, and the run ends without it; "
                "close the generator while the workflow's tasks still run: `async with contextlib.aclosing(...)`"
            )
            self.closing.pop().get_loop().call_exception_handler({"message": said})

    def left(self, *, by_all: bool) -> list[Generator]:
        """Those that have not ended and that nobody goes on with just now, the newest first. Unless ``by_all``, only
        those whose task has ended: in another one it may be a context manager that is still to be left."""
        begun: list[Any] = self.all()
        idle = [one for one in begun if one.ag_frame is not None and not one.ag_running]
        idle.sort(key=lambda one: self._origins[id(one)][0], reverse=True)
        return idle if by_all else [one for one in idle if not self._is_in_use(one)]

    def _is_in_use(self, generator: Generator) -> bool:
        owner = self._origins[id(generator)][1]
        task = owner() if owner else None
        return task is not None and not task.done()

    def all(self) -> list[Generator]:
        """Also those that have ended, as long as somebody refers to them."""
        return [*self._held, *self._found]

    def held(self) -> list[Generator]:
        """Those that the collector has not found."""
        return [*self._held]

    def clear(self) -> None:
        """Forget them all."""
        self._held.clear()
        self._found, self.closing = [], set()
