"""Keeps a loop running for as long as the agent serves."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable

from streammesh.errors import Forbidden, MeshError, StoreUnavailable
from streammesh.runtime.guarded_call import exit_if_forked

__all__ = [
    "run_supervised",
]


_log = logging.getLogger("streammesh.agent")


async def run_supervised(
    me: str, name: str, loop: Callable[[], Awaitable[None]], keeps_failing: Callable[[Exception], None] | None = None
) -> None:
    """Run a loop of the agent ``me`` until it returns or is cancelled; after any error it starts again, after a pause
    that doubles. ``keeps_failing`` gets each error that follows another within 10 s."""
    pause, here = 0.1, os.getpid()
    while True:
        began = time.monotonic()
        try:
            await loop()
            return
        except asyncio.CancelledError:
            raise
        except Exception as error:
            # Connections and timers of the agent fail in a fork that a handler made.
            exit_if_forked(here)
            again = pause > 0.1 and time.monotonic() - began <= 10
            # The heartbeat itself notices an unavailable server and a missing permission.
            if keeps_failing and again and not isinstance(error, StoreUnavailable | Forbidden):
                keeps_failing(error)
            if isinstance(error, Forbidden):
                # The log says it already, and no more often than is needed.
                pause = 2.5
            elif isinstance(error, MeshError):
                _log.warning("agent=%s the %s loop was interrupted: %s", me, name, error)
            else:
                _log.exception("agent=%s the %s loop failed and begins anew", me, name)
        pause = 0.1 if time.monotonic() - began > 10 else min(5.0, pause * 2)
        await asyncio.sleep(pause)
