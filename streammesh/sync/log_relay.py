"""Moves logging off the sync client's event loop thread to prevent a deadlock.

A logging handler may enqueue a task while it holds its lock, and then waits for the loop thread. If the loop thread
logged directly, for example that Redis is unavailable, it would wait for that same lock.
"""

from __future__ import annotations

import logging
import threading
from queue import SimpleQueue

from streammesh.posix_features import register_at_fork

#: Loggers of modules that the client imports on first use.
_LAZY_LOGGERS = ("streammesh.auctions", "streammesh.topics")

_relayed = threading.local()


class _Relay(logging.Filter):
    """Diverts records from threads that called `relay_log` to a dedicated logging thread."""

    def __init__(self) -> None:
        super().__init__()
        self._reset()
        register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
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
    """Relay all further streammesh and asyncio log records of the current thread."""
    _relayed.on = True
    for name in ("asyncio", *_LAZY_LOGGERS, *logging.root.manager.loggerDict):
        if name == "asyncio" or name.partition(".")[0] == "streammesh":
            # Insert it first, so that the other filters run on the logging thread.
            filters = logging.getLogger(name).filters
            if _relay not in filters:
                filters.insert(0, _relay)
