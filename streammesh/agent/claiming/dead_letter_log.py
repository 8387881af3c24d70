"""The line at ERROR for each task that dies, whether its attempt or a script has decided that."""

from __future__ import annotations

import logging

from streammesh.wire.error_text import exc_info

_log = logging.getLogger("streammesh.agent")


def log_dead(
    agent: str,
    id: str,
    capability: str,
    attempt: int | str,
    reason: str,
    message: str,
    error: BaseException | None = None,
) -> None:
    """Log a dead letter at ERROR level, with the traceback of ``error``. Scripts return ``id`` to ``message``."""
    line = "agent=%s task=%s capability=%s attempt=%s dead (%s): %s"
    _log.error(line, agent, id, capability, attempt, reason, message, exc_info=exc_info(error))
