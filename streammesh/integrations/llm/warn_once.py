"""Logs a warning about the application's code once per process."""

from __future__ import annotations

import logging
from functools import lru_cache

from streammesh import current_run


def warn_once(message: str) -> None:
    """Log ``message``, unless it was logged before."""
    # A replay's log records are dropped, so they must not count.
    if (run := current_run()) is None or not run.replaying:
        _warn(message)


@lru_cache(1024)
def _warn(message: str) -> None:
    logging.getLogger("streammesh.agent").warning("%s", message)
