"""Retries a failed library step after a durable backoff."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from streammesh import Run
from streammesh.errors import ConfigError, StepFailed

FIRST_RETRY_DELAY_S, MAX_RETRY_DELAY_S = 0.5, 300.0
_log = logging.getLogger("streammesh.agent")


class ToolRetries:
    """The option ``tool_retries``: one number for all tools, or numbers by tool name."""

    def __init__(self, given: int | Mapping[str, int]) -> None:
        self._by_name, self._default = (dict(given), 0) if isinstance(given, Mapping) else ({}, given)
        counts = (self._default, *self._by_name.values())
        valid = all(type(count) is int and count >= 0 for count in counts)
        if not valid or not all(isinstance(name, str) for name in self._by_name):
            raise ConfigError(
                f"invalid tool_retries={given!r:.80}: expected an integer of 0 or more, or such integers by tool name, "
                "as in {'search': 3}"
            )

    def of(self, tool: str | None) -> int:
        """Return the retries of a tool. None stands for listing a server's tools, which is always safe to repeat."""
        return max([self._default, *self._by_name.values()]) if tool is None else self._by_name.get(tool, self._default)


def backoff(number: int) -> float:
    """Return the seconds to wait after the failed attempt ``number``, counted from 0."""
    return min(MAX_RETRY_DELAY_S, FIRST_RETRY_DELAY_S * 2.0 ** min(number, 20))


async def with_retries(
    run: Run, attempt: Callable[[int], Awaitable[Any]], paths: list[str], *, former_retries: int = 0
) -> Any:
    """Await ``attempt(0)``, ``attempt(1)`` and so on, while its step fails with ``"again": true`` in its error data.

    The journal has that decision, so the options may change while runs are open. Records of 0.3 lack it, and are
    retried ``former_retries`` times. The paths of all attempts are added to ``paths``.
    """
    number = 0
    while True:
        try:
            result = await attempt(number)
        except StepFailed as failure:
            paths.append(failure.path)
            data = failure.data or {}
            if not data.get("again", data.get("retryable") and number < former_retries):
                # A retry of the run starts again with the first attempt.
                run.blame(failure, *paths)
                raise
        else:
            paths.append(run.last_path)
            return result
        wait, number = data.get("retry_after") or backoff(number), number + 1
        if not run.replaying:
            _log.warning("run=%s step %s is retried in %.1f s, after attempt %d", run.id, paths[-1], wait, number)
        await run.sleep(wait)
