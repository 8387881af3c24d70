"""Logging in a worker process or RQ work-horse. Records go to stderr unless the application handles them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from functools import cache

from streammesh.client.settings import wants_json_logs
from streammesh.text.printable import log_formatter

#: A worker sets up its log for every task.
_wants_json = cache(wants_json_logs)


class _Stderr(logging.StreamHandler):  # type: ignore[type-arg]
    """The worker's own handler."""


def log_as(agent: str, task: str) -> None:
    """Add the agent and task IDs to log records, unless the application has configured logging itself."""
    formatter = log_formatter(
        f"%(asctime)s %(levelname)s agent={agent} task={task} %(message)s", _wants_json(), agent=agent, task=task
    )
    root = logging.getLogger()
    non_propagating = (other for other in [*root.manager.loggerDict.values()] if not getattr(other, "propagate", True))
    for log in (root, *(other for other in non_propagating if isinstance(other, logging.Logger))):
        own = next((handler for handler in log.handlers if isinstance(handler, _Stderr)), None)
        unread = next(filter(_is_unread, log.handlers), None) if own is None else None
        # Some libraries add a NullHandler to the root logger.
        if unread or (log is root and all(type(handler) is logging.NullHandler for handler in log.handlers)):
            own = _Stderr()
            if unread:
                own.level, own.filters = unread.level, unread.filters
            log.addHandler(own)
        if own is not None:
            own.setFormatter(formatter)


def take_levels(levels: Mapping[str, int]) -> None:
    """Apply the agent's log levels to the loggers that exist after an import.

    No logger is created, because a later import may install a logger class or disable existing loggers.
    """
    if "__main__" in levels:
        # The main script has this name in a worker.
        levels = {"__mp_main__": levels["__main__"], **levels}
    for name in levels.keys() & logging.getLogger().manager.loggerDict.keys():
        if not (log := logging.getLogger(name)).level:
            log.setLevel(levels[name])


def _is_unread(handler: logging.Handler) -> bool:
    """Return whether this is a QueueHandler with no listener. Applications start listeners only in the main process."""
    queue = getattr(handler, "queue", None)
    if queue is None or not any(base.__name__ == "QueueHandler" for base in type(handler).__mro__):
        return False
    listeners = (getattr(getattr(thread, "_target", None), "__self__", None) for thread in threading.enumerate())
    return not any(getattr(listener, "queue", None) is queue for listener in listeners)
