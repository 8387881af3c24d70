"""Opens an agent's lifespans at startup, and closes them at shutdown."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from streammesh.handlers.lifespan import Lifespan, Resources
from streammesh.runtime import forced_exit
from streammesh.runtime.protected_tasks import unlisted
from streammesh.text.printable import logger

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh

#: A lifespan that is still opening is logged after the first time, and then at intervals of the second.
SLOW_STARTUP_S, REMINDER_S = 10.0, 60.0
#: The longest wait at shutdown for the threads that still use a resource.
THREAD_WAIT_S = 5.0
POLL_S = 0.05

_log = logger("streammesh.agent")


class StoppedOpening(Exception):
    """The agent was stopped while a lifespan was opening."""


@asynccontextmanager
async def opened(
    lifespans: Sequence[Lifespan], resources: Resources, mesh: Mesh, stopping: asyncio.Event, grace: float
) -> AsyncIterator[None]:
    """Open the lifespans in order into ``resources``, and close them in reverse order, even after an error.

    If ``stopping`` is set during startup, the opening lifespan is cancelled and StoppedOpening is raised. Closing is
    limited to ``grace`` seconds in total, with a minimum of one second.
    """
    stack, closer, limit = AsyncExitStack(), _Closer(resources), max(1.0, grace)
    cause: BaseException | None = None
    resources.add_client(mesh)
    try:
        async with cancel_on_stop(stopping):
            for lifespan in lifespans:
                function = lifespan.arguments(resources, mesh)
                if resources.is_isolated(lifespan):
                    resources.add(lifespan, lifespan)
                    continue
                manager = asynccontextmanager(function)()
                with log_if_slow(f"the agent has not started yet: its lifespan {lifespan.name}"):
                    resources.add(lifespan, await manager.__aenter__())
                stack.push_async_exit(partial(closer.close, lifespan, manager))
        stack.push_async_callback(closer.wait_for_uses, min(THREAD_WAIT_S, limit / 2))
        yield
    except BaseException as error:
        cause = error
        raise
    finally:
        scope = asyncio.timeout(limit)
        try:
            async with scope:
                await stack.__aexit__(type(cause) if cause else None, cause, cause.__traceback__ if cause else None)
        except TimeoutError:
            if not scope.expired():
                raise
            _log.error("a lifespan did not close within %.1f s and was abandoned", limit)
        finally:
            closer.close_rest_later()


class _Closer:
    """Closes lifespans, and postpones that for those in use. Native code crashes if its memory is freed."""

    def __init__(self, resources: Resources) -> None:
        self._resources = resources
        self._loop = asyncio.get_running_loop()
        self._used: set[object] = set()
        self._postponed: list[AbstractAsyncContextManager[Any]] = []
        self._closing: asyncio.Task[None] | None = None

    async def wait_for_uses(self, seconds: float) -> None:
        for turns in self._resources.turns.values():
            turns.set_open(False)
        until = self._loop.time() + seconds
        self._used = self._resources.in_use()
        while self._used and self._loop.time() < until:
            await asyncio.sleep(POLL_S)
            self._used = self._resources.in_use()

    async def close(self, lifespan: Lifespan, manager: AbstractAsyncContextManager[Any], *raised: Any) -> bool | None:
        if lifespan not in self._used:
            return await manager.__aexit__(*raised)
        _log.warning("lifespan %s stays open, because an abandoned call still uses its resource", lifespan.name)
        self._postponed.append(manager)
        forced_exit.open_generators[self] = self._loop
        return None

    def close_rest_later(self) -> None:
        if not self._postponed:
            return
        if self._resources.in_use():
            self._loop.call_later(POLL_S, self.close_rest_later)
        else:
            self._closing = self._loop.create_task(self._close_rest())

    async def _close_rest(self) -> None:
        async with AsyncExitStack() as stack:
            stack.callback(forced_exit.open_generators.pop, self)
            for manager in reversed(self._postponed):
                stack.push_async_exit(manager)


@contextmanager
def log_if_slow(subject: str) -> Iterator[None]:
    """Log a slow lifespan from a thread, because it may block the loop. The registry does not show the agent yet."""
    ended, started = threading.Event(), time.monotonic()

    def watch() -> None:
        pause = SLOW_STARTUP_S
        while not ended.wait(pause):
            _log.warning("%s has been opening for %.0f s", subject, time.monotonic() - started)
            pause = REMINDER_S

    with suppress(RuntimeError):
        threading.Thread(target=watch, name="slow lifespan", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


@asynccontextmanager
async def cancel_on_stop(stopping: asyncio.Event) -> AsyncIterator[None]:
    """Cancel the block and raise StoppedOpening when ``stopping`` is set."""
    task, stopped = asyncio.current_task(), False
    assert task is not None

    async def watch() -> None:
        nonlocal stopped
        await stopping.wait()
        stopped = task.cancel()

    watching = unlisted(watch())
    try:
        yield
    except asyncio.CancelledError:
        if not stopped or task.uncancel():
            raise
        raise StoppedOpening from None
    finally:
        watching.cancel()
