"""Receives the signals that stop a command that serves HTTP."""

from __future__ import annotations

import asyncio
import signal


def stop_signals() -> asyncio.Queue[int]:
    """Return a queue that receives the number of each SIGINT and SIGTERM. Call this in the running event loop."""
    loop = asyncio.get_running_loop()
    received: asyncio.Queue[int] = asyncio.Queue()
    for number in (signal.SIGINT, signal.SIGTERM):
        try:
            loop.add_signal_handler(number, received.put_nowait, number)
        except NotImplementedError:
            # The event loops of Windows have no signal handlers.
            signal.signal(number, lambda caught, _: loop.call_soon_threadsafe(received.put_nowait, caught))
    return received
