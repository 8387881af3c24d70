"""The lifespans that are open in a worker process. See `resource_pool` for the agent's side."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from streammesh.handlers.lifespan import Lifespan
from streammesh.isolation.worker_event_loop import keep_background_work, run_on_loop
from streammesh.text.printable import logger

_log = logger("streammesh.worker")


class WorkerResources:
    """The open ``lifespans``, which the agent refers to by their position."""

    def __init__(self) -> None:
        self.lifespans: list[Lifespan] = []
        self._values: list[Any] = []
        self._holders: list[tuple[asyncio.Task[None], asyncio.Event]] = []

    def arguments(self, positions: Mapping[str, int]) -> dict[str, Any]:
        """Return the resources for these parameters."""
        return {name: self._values[position] for name, position in positions.items()}

    def open(self, function: Any, positions: Mapping[str, int]) -> None:
        """Run a lifespan up to its ``yield``. Raises its error."""
        lifespan = Lifespan.make(function, "")
        keep_background_work()
        manager = asynccontextmanager(lifespan.function)(**self.arguments(positions))
        self._values.append(run_on_loop(self._enter(manager)))
        self.lifespans.append(lifespan)

    async def _enter(self, manager: AbstractAsyncContextManager[Any]) -> Any:
        opened, closing = asyncio.get_running_loop().create_future(), asyncio.Event()

        # A task group or a cancel scope must be left in the task that entered it.
        async def hold() -> None:
            async with manager as value:
                opened.set_result(value)
                await closing.wait()

        holder = asyncio.create_task(hold())
        await asyncio.wait({opened, holder}, return_when=asyncio.FIRST_COMPLETED)
        if holder.done():
            holder.result()
        self._holders.append((holder, closing))
        return opened.result()

    @property
    def ended(self) -> bool:
        """Whether a lifespan has closed early, as it does when a task in its task group fails."""
        return any(holder.done() for holder, _ in self._holders)

    def close(self) -> None:
        """Close the lifespans in reverse order, and log their errors."""
        while self._holders:
            (holder, closing), lifespan = self._holders.pop(), self.lifespans.pop()
            closing.set()
            try:
                run_on_loop(asyncio.wait_for(holder, None))
            except (Exception, asyncio.CancelledError):
                _log.exception("lifespan %s failed", lifespan.name)
