"""Restarts an agent's background loops after errors."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable

from streammesh.errors import Forbidden, MeshError, StoreUnavailable
from streammesh.runtime.guarded_call import exit_if_forked

_log = logging.getLogger("streammesh.agent")


async def run_supervised(
    me: str, name: str, loop: Callable[[], Awaitable[None]], keeps_failing: Callable[[Exception], None] | None = None
) -> None:
    """Run ``loop`` until it returns or is cancelled, restarting it with exponential backoff after an error.

    ``keeps_failing`` receives each error that follows another within 10 s.
    """
    pause, pid = 0.1, os.getpid()
    while True:
        started = time.monotonic()
        try:
            await loop()
            return
        except asyncio.CancelledError:
            raise
        except Exception as error:
            # The agent's connections and timers fail in a process that a handler forked.
            exit_if_forked(pid)
            repeated = pause > 0.1 and time.monotonic() - started <= 10
            # The heartbeat itself notices an unavailable server and a missing permission.
            if keeps_failing and repeated and not isinstance(error, StoreUnavailable | Forbidden):
                keeps_failing(error)
            if isinstance(error, Forbidden):
                # The permission check already logs this, with rate limiting.
                pause = 2.5
            elif isinstance(error, MeshError):
                _log.warning("agent=%s the %s loop was interrupted: %s", me, name, error)
            else:
                _log.exception("agent=%s the %s loop failed; restarting it", me, name)
        pause = 0.1 if time.monotonic() - started > 10 else min(5.0, pause * 2)
        await asyncio.sleep(pause)
