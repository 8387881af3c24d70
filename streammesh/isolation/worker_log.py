"""The log of a worker process or work-horse: it goes to stderr where nothing else would write it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping

from streammesh.wire.printable import OneLine


class _Stderr(logging.StreamHandler):  # type: ignore[type-arg]
    """The worker's own handler."""


def log_as(agent: str, task: str) -> None:
    """Records of the handler's loggers name the task, unless the application has set up logging itself."""
    form = OneLine(f"%(asctime)s %(levelname)s agent={agent} task={task} %(message)s", datefmt="%H:%M:%S")
    root = logging.getLogger()
    apart = (one for one in [*root.manager.loggerDict.values()] if not getattr(one, "propagate", True))
    for log in (root, *(one for one in apart if isinstance(one, logging.Logger))):
        own = next((one for one in log.handlers if isinstance(one, _Stderr)), None)
        unread = next(filter(_is_unread, log.handlers), None) if own is None else None
        # Some libraries give the root a NullHandler.
        if unread or (log is root and all(type(one) is logging.NullHandler for one in log.handlers)):
            own = _Stderr()
            if unread:
                own.level, own.filters = unread.level, unread.filters
            log.addHandler(own)
        if own is not None:
            own.setFormatter(form)


def take_levels(levels: Mapping[str, int]) -> None:
    """After an import: give its loggers, and those above them, the levels that they have in the agent. No other one is
    made: a later import may want a class of its own for it, or switch off all that are there."""
    if "__main__" in levels:
        # The name of a script in a worker.
        levels = {"__mp_main__": levels["__main__"], **levels}
    for name in levels.keys() & logging.getLogger().manager.loggerDict.keys():
        if not (log := logging.getLogger(name)).level:
            log.setLevel(levels[name])


def _is_unread(handler: logging.Handler) -> bool:
    """Whether it is a QueueHandler without a listener here: applications start that in their main process alone."""
    queue = getattr(handler, "queue", None)
    if queue is None or not any(base.__name__ == "QueueHandler" for base in type(handler).__mro__):
        return False
    listeners = (getattr(getattr(thread, "_target", None), "__self__", None) for thread in threading.enumerate())
    return not any(getattr(listener, "queue", None) is queue for listener in listeners)
