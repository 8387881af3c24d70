"""An event loop that takes turns with Redis, so that the same program always sends the same commands.

Redis handles each request before the next one is sent, and before the loop looks for replies. Time advances only when
nothing else can happen. So neither the machine's speed nor its load decides how calls are batched.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import sys
import threading
import time
from typing import Any

import hiredis

from ops.bench.counts.slow_time import with_long_block

#: Longer timers never fire, which omits periodic jobs. The time until an idle run parks is shorter.
SHORT_TIMER_S = 0.21
_NEVER_S = 1e6
#: Redis reads 16 KB of a request per turn of its loop, and writes the replies at the end of the turn.
_PINGS = 4
#: Real seconds that the loop waits for a thread, or for Redis.
_PATIENCE_S = 120.0


class _Turns(selectors.DefaultSelector):
    """A selector that waits for Redis before it looks for events, and keeps the loop's time."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._redis = socket.socket(socket.AF_UNIX)
        self._redis.settimeout(_PATIENCE_S)
        self._redis.connect(path)
        self.now = time.monotonic()
        self.has_sent = False
        #: Resolved when only a thread or a long timer could continue the program.
        self.idle: asyncio.Future[None] | None = None
        self.pings = 0

    def wait_for_redis(self) -> None:
        """Return once Redis has handled every request so far, and has written its replies."""
        for _ in range(_PINGS * self.has_sent):
            self._redis.sendall(b"PING\r\n")
            self._redis.recv(64)
            self.pings += 1
        self.has_sent = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.wait_for_redis()
        if (events := super().select(0)) or timeout == 0:
            return events
        if timeout is not None and timeout < 2 * SHORT_TIMER_S:
            # Slightly more, because adding a tiny timeout may not change a float.
            self.now += timeout + 1e-6
        elif self.idle is not None and not self.idle.done():
            self.idle.set_result(None)
        elif not (events := super().select(_PATIENCE_S)):
            raise TimeoutError(f"the program is idle, and may be waiting for a timer over {SHORT_TIMER_S} s")
        return events

    def close(self) -> None:
        self._redis.close()
        super().close()


class LockstepLoop(asyncio.SelectorEventLoop):
    """Takes turns with the server on the Unix socket ``path``. Create it before importing `Mesh`.

    It replaces the process's monotonic clock and the packing of commands for good.
    """

    def __init__(self, path: str) -> None:
        if "streammesh.store.link" in sys.modules:
            raise RuntimeError("streammesh.store.link is already imported; create the loop first")
        turns = self._turns = _Turns(path)
        pack, thread = hiredis.pack_command, threading.current_thread()

        def pack_in_turn(cmd: tuple[Any, ...]) -> bytes:
            if threading.current_thread() is thread:
                turns.wait_for_redis()
                turns.has_sent = True
            return pack(with_long_block(cmd))

        hiredis.pack_command = pack_in_turn
        time.monotonic = self.time
        super().__init__(turns)

    @property
    def pings(self) -> int:
        """The number of PING commands that the loop has sent, each in a separate round trip."""
        return self._turns.pings

    def time(self) -> float:
        return self._turns.now

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        is_long = when - self.time() > SHORT_TIMER_S
        return super().call_at(when + _NEVER_S * is_long, callback, *args, context=context)

    async def until_idle(self) -> None:
        """Wait until no task can continue and no short timer is left."""
        self._turns.idle = self.create_future()
        await self._turns.idle
