"""Membership events and their delivery to watcher functions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.runtime.guarded_call import Raised, call_function, in_own_task
from streammesh.text.printable import logger
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.roles import without_roles

_log = logger("streammesh.peers")


@dataclass(frozen=True, slots=True)
class Membership:
    """An event in the membership feed. Reading from ``cursor`` starts at the next event.

    ``type`` is one of:

    - joined: ``reason`` is new, or back if the agent rejoined after an absence.
    - changed: the agent's state or capabilities changed.
    - left: the agent shut down, and ``reason`` is left.
    - died: ``reason`` is expired (its lease ran out), vanished (its connections closed) or evicted (by an operator).
    """

    cursor: str
    type: str
    agent: str
    reason: str
    at: str
    capabilities: tuple[str, ...]

    @staticmethod
    def read(cursor: str, fields: Mapping[str, str]) -> Membership:
        """Build an event from a stream entry's ID and fields."""
        return Membership(
            cursor,
            fields.get("type", ""),
            fields.get("agent", ""),
            fields.get("reason", ""),
            fields.get("at", ""),
            without_roles(fields.get("capabilities", "").split()),
        )


class Watchers:
    """Calls watcher functions for one membership event at a time, in feed order."""

    def __init__(self, watching: Sequence[tuple[frozenset[str], Callable[[Membership], Any]]]) -> None:
        self._watching = watching
        self._events: asyncio.Queue[Membership] = asyncio.Queue()

    def tell(self, event: Membership) -> None:
        """Queue an event if any watcher is interested in it."""
        if any(event.type in types for types, _ in self._watching):
            self._events.put_nowait(event)

    async def loop(self) -> None:
        """Deliver events until cancelled. A failing watcher is logged and does not affect the others."""
        while True:
            event = await self._events.get()
            for types, function in self._watching:
                if event.type not in types:
                    continue
                try:
                    await in_own_task(call_function(function, event))
                except Raised as raised:
                    _log.error(
                        "a membership watcher failed on the %s event of %s: %s",
                        event.type,
                        event.agent,
                        error_text(raised.error),
                        exc_info=exc_info(raised.error),
                    )
