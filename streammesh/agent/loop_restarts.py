"""Restarts an agent's background loops after errors, and gives up on a loop that cannot run in this process."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable

from streammesh.agent.liveness.process_faults import MAX_FAULTS, is_process_fault, must_propagate
from streammesh.errors import Forbidden, MeshError, StoreUnavailable
from streammesh.runtime.guarded_call import exit_if_forked

_log = logging.getLogger("streammesh.agent")


async def run_supervised(
    me: str,
    name: str,
    loop: Callable[[], Awaitable[None]],
    keeps_failing: Callable[[BaseException], None] | None = None,
    is_fault: Callable[[BaseException], bool] = is_process_fault,
) -> None:
    """Run ``loop`` until it returns or is cancelled, restarting it with exponential backoff after an error.

    ``keeps_failing`` receives each error that follows another within 10 s. If ``is_fault`` is true for `MAX_FAULTS`
    such errors in a row, the last one is raised.
    """
    pause, faults, pid = 0.1, 0, os.getpid()
    while True:
        started = time.monotonic()
        try:
            await loop()
            return
        except BaseException as error:
            if must_propagate(error):
                raise
            # The agent's connections and timers fail in a process that a handler forked.
            exit_if_forked(pid)
            repeated = pause > 0.1 and time.monotonic() - started <= 10
            faults = (faults + 1 if repeated else 1) if is_fault(error) else 0
            if faults >= MAX_FAULTS:
                raise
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
