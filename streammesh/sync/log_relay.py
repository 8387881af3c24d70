"""Lets another thread log for the client's own one.

A handler of `logging` may enqueue what it gets, and it is locked meanwhile: its thread waits for the client's, which
would wait for that lock to say that the server is away.
"""

from __future__ import annotations

import logging
import os
import threading
from queue import SimpleQueue

#: The loggers of modules that a client imports at their first use.
_LATER = ("streammesh.auctions", "streammesh.topics")

_relayed = threading.local()


class _Relay(logging.Filter):
    """Takes records out of threads that have said `relay_log`, and hands them to a thread that logs them."""

    def __init__(self) -> None:
        super().__init__()
        self._begin()
        os.register_at_fork(after_in_child=self._begin)

    def _begin(self) -> None:
        self._records: SimpleQueue[logging.LogRecord] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def filter(self, record: logging.LogRecord) -> bool:
        if not getattr(_relayed, "on", False):
            return True
        self._records.put(record)
        if self._thread is None:
            self._thread = threading.Thread(target=self._log, name="streammesh log", daemon=True)
            self._thread.start()
        return False

    def _log(self) -> None:
        while True:
            record = self._records.get()
            logging.getLogger(record.name).handle(record)


_relay = _Relay()


def relay_log() -> None:
    """From now on another thread logs what this package and asyncio log in this one."""
    _relayed.on = True
    for name in ("asyncio", *_LATER, *logging.root.manager.loggerDict):
        if name == "asyncio" or name.partition(".")[0] == "streammesh":
            # The first filter: the others are asked by the other thread.
            known = logging.getLogger(name).filters
            if _relay not in known:
                known.insert(0, _relay)
