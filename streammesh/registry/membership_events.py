"""Agents that join, change, leave and die, and the watchers that are notified of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.runtime.guarded_call import Raised, call_function, in_own_task
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.printable import logger

_log = logger("streammesh.peers")


@dataclass(frozen=True, slots=True)
class Membership:
    """One entry of the members feed. ``cursor`` is its place: a read from there begins with the next entry.

    ``type`` is joined (reason new, or back: it had been out for a while), changed (its state or what it offers), left
    (reason left: by itself) or died (reason expired: its lease ended; vanished: it had no connection
    left; evicted: an operator evicted it).
    """

    cursor: str
    type: str
    agent: str
    reason: str
    at: str
    capabilities: tuple[str, ...]

    @staticmethod
    def read(cursor: str, fields: Mapping[str, str]) -> Membership:
        """The entry ``cursor`` with ``fields`` as they are in the stream."""
        return Membership(
            cursor,
            fields.get("type", ""),
            fields.get("agent", ""),
            fields.get("reason", ""),
            fields.get("at", ""),
            tuple(fields.get("capabilities", "").split()),
        )


class Watchers:
    """Notifies those who watch the members: of one event after the other, in the order of the feed."""

    def __init__(self, watching: Sequence[tuple[frozenset[str], Callable[[Membership], Any]]]) -> None:
        self._watching = watching
        self._news: asyncio.Queue[Membership] = asyncio.Queue()

    def tell(self, one: Membership) -> None:
        """Queue an entry of the feed for the watchers."""
        if any(one.type in types for types, _ in self._watching):
            self._news.put_nowait(one)

    async def loop(self) -> None:
        """Notify the watchers, for ever. An error of one is logged, and the next is notified."""
        while True:
            one = await self._news.get()
            for types, function in self._watching:
                if one.type not in types:
                    continue
                try:
                    await in_own_task(call_function(function, one))
                except Raised as raised:
                    _log.error(
                        "what watches the members failed on %s of %s: %s",
                        one.type,
                        one.agent,
                        error_text(raised.error),
                        exc_info=exc_info(raised.error),
                    )
