"""For ``durability=majority:N``, decides when the remaining replicas of a primary may confirm writes alone.

A replica that stops confirming may have been promoted. The old primary and the other replicas then still form a
majority, until the sentinels redirect them. So a majority counts only after the same number of replicas has confirmed
for `GRACE_S`. A probe keeps watching, because the missing replica may return and be promoted while a client is idle.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from redis.exceptions import RedisError

from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import background_task
from streammesh.store.link import Link, ServerLinks
from streammesh.store.scripts import load_script
from streammesh.store.server_of_key import Servers
from streammesh.store.topology.topology_url import Address
from streammesh.text.printable import logger
from streammesh.wire.durability import Durability

GRACE_S = 5.0
#: A shortage that no probe has seen for this long is unknown again. A probe takes one second.
FRESH_S = 3.0

_log = logger("streammesh.store")
_FAILURES = (RedisError, MeshError, OSError, TimeoutError)


@dataclass(slots=True)
class _Shortage:
    """Exactly ``replicas`` replicas have confirmed from ``since`` until ``seen``. The times are monotonic."""

    replicas: int
    since: float
    seen: float
    #: The shards in which other clients look for it.
    prefixes: set[str] = field(default_factory=set)

    @property
    def accepted(self) -> bool:
        return self.seen - self.since >= GRACE_S


class Shortages:
    """The primaries that lack replicas. ``count`` returns how many replicas confirm a write within the full timeout."""

    def __init__(
        self, servers: Servers, links: ServerLinks, count: Callable[[str, Link, Durability], Awaitable[int]]
    ) -> None:
        self._servers, self._links, self._count = servers, links, count
        self._known: dict[tuple[Address | None, Durability], _Shortage] = {}
        self._probes: dict[tuple[Address | None, Durability], asyncio.Task[None]] = {}

    def needed(self, prefix: str, level: Durability) -> int:
        """Return how many replicas must confirm a write now."""
        shortage = self._current(prefix, level)
        return shortage.replicas if shortage and shortage.accepted else level.replicas

    def grace_left(self, prefix: str, level: Durability) -> float:
        """Return the seconds until a current shortage is accepted, or 0."""
        shortage = self._current(prefix, level)
        return max(0.0, GRACE_S - (shortage.seen - shortage.since)) if shortage else 0.0

    async def suffice(self, prefix: str, link: Link, level: Durability, replicas: int, *, waited_for_all: bool) -> bool:
        """Return whether this many replicas confirm the writes of ``link``. Raises if its connection has changed."""
        if link.server != self._servers.owner(prefix):
            return False
        if waited_for_all and not self._current(prefix, level):
            connected_at = link.since
            await self._note(prefix, link, level, replicas)
            if link.since != connected_at:
                # The new connection may lead to a server that lacks the writes.
                raise ConnectionError("the connection ended before a write was confirmed")
        return replicas >= self.needed(prefix, level)

    async def _note(self, prefix: str, link: Link, level: Durability, replicas: int) -> None:
        """Record that a full wait for all replicas, on ``link``, has ended with this many."""
        key, before, now = (self._servers.owner(prefix), level), self._current(prefix, level), time.monotonic()
        if not level.majority <= replicas < level.replicas:
            if self._known.pop(key, None) and before:
                await self._shared_age(link, before, replicas)
            return
        shortage = before if before and before.replicas == replicas else _Shortage(replicas, now, now)
        was_accepted, shortage.seen, self._known[key] = shortage.accepted, now, shortage
        shortage.prefixes.add(self._shared_prefix(prefix))
        if key not in self._probes or self._probes[key].done():
            self._probes[key] = background_task(self._probe(prefix, level))
        age = await self._shared_age(link, shortage, replicas)
        shortage.since = min(shortage.since, time.monotonic() - age)
        if shortage.accepted and not was_accepted:
            message = "only %d of %d replicas confirm writes, which durability=%s now accepts; run `streammesh doctor`"
            _log.warning(message, replicas, level.replicas, level.name)

    def _current(self, prefix: str, level: Durability) -> _Shortage | None:
        shortage = self._known.get((self._servers.owner(prefix), level)) if self._known else None
        if shortage is None or time.monotonic() - shortage.seen > FRESH_S:
            return None
        shortage.prefixes.add(self._shared_prefix(prefix))
        return shortage

    def _shared_prefix(self, prefix: str) -> str:
        """All shards on the server of the first shard share its record."""
        first = self._servers.prefix
        return first if first and self._servers.owner(first) == self._servers.owner(prefix) else prefix

    async def _shared_age(self, link: Link, shortage: _Shortage, replicas: int) -> float:
        """Publish the number, and return for how many seconds any client has seen it. Without a record, return 0."""
        script, connected_at = load_script("replica_shortage"), link.since
        prefixes = [prefix for prefix in shortage.prefixes if self._servers.owner(prefix) == link.server]
        commands = [("EVAL", script.text, 1, prefix, replicas, int(1000 * FRESH_S)) for prefix in prefixes]
        try:
            ages = await link.pipeline(commands) if commands else []
        except _FAILURES:
            return 0.0
        same_server = link.since == connected_at
        return max((age / 1000 for age in ages if isinstance(age, int) and same_server), default=0.0)

    async def _probe(self, prefix: str, level: Durability) -> None:
        """Watch a primary until its shortage ends. A failed probe ends it too, and the next write starts another."""
        key = self._servers.owner(prefix), level
        try:
            while key in self._known and self._servers.owner(prefix) == key[0]:
                link = self._links.to(prefix)
                await self._note(prefix, link, level, await self._count(prefix, link, level))
        except _FAILURES:
            pass
        self._known.pop(key, None)

    def close(self) -> None:
        """Stop the probes."""
        for probe in self._probes.values():
            probe.cancel()
