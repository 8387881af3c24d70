"""The line at ERROR for each task that dies, whether its attempt or a script has decided that."""

from __future__ import annotations

import logging

from streammesh.wire.error_text import exc_info

_log = logging.getLogger("streammesh.agent")


def log_dead(
    agent: str, id: str, capability: str, attempt: int | str, reason: str, said: str, error: BaseException | None = None
) -> None:
    """With the traceback, where code has raised ``error``. A script gives the arguments from ``id`` to ``said``."""
    line = "agent=%s task=%s capability=%s attempt=%s dead (%s): %s"
    _log.error(line, agent, id, capability, attempt, reason, said, exc_info=exc_info(error))
