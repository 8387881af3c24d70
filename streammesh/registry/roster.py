"""An in-memory cache of the live agents.

An agent keeps the cache current from the membership feed. A client loads it on first use. Loads are refreshed with one
background read, and only while the cache is being used.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace

from streammesh.errors import Forbidden, MeshError
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.registry.membership_events import Membership
from streammesh.runtime.protected_tasks import background_task
from streammesh.store.lenient_replies import fields_of, number
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail, place
from streammesh.text.printable import logger
from streammesh.wire.keys import Keys

#: Using a cache older than this starts a background refresh.
REFRESH_AFTER_S = 1.0
#: A client that does not follow the feed waits for a refresh if the cache is older than this.
MAX_AGE_S = 5.0

_log = logger("streammesh.peers")


class Roster:
    """One process's cached view of the agents in a mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._peers: dict[str, AgentInfo] = {}
        self._refreshed_at = float("-inf")
        self._refresh_task: asyncio.Task[None] | None = None
        #: The number of readers that pass feed events to `take`. With at least one, membership is always current.
        self.followers = 0
        #: Returns why the local agent suspects a peer, or ''. Clients leave this unset and use the heartbeat age.
        self.doubt: Callable[[str], str] | None = None
        #: The last feed entry applied to the cache.
        self.cursor = "0-0"

    # -- Reading

    async def peers(self, capability: str | None = None, *, fresh: bool = False) -> list[AgentInfo]:
        """Return the live agents sorted by name, optionally only those that offer ``capability``.

        With ``fresh``, read them from Redis in one round trip. Otherwise use the cache, which a client loads on first
        use and reloads when it is more than 5 s old.
        """
        age = time.monotonic() - self._refreshed_at
        if fresh or age == float("inf") or (age > MAX_AGE_S and not self.followers):
            await self.look()
        return self.known(capability)

    def known(self, capability: str | None = None) -> list[AgentInfo]:
        """Return the cached agents without waiting, and start a background refresh if the cache is stale."""
        age = time.monotonic() - self._refreshed_at
        if age > REFRESH_AFTER_S * max(1.0, len(self._peers) / 50) and self._refresh_task is None:
            self._refresh_task = background_task(self._refresh_in_background())
        return [
            peer if (status := self._status(peer)) == peer.status else replace(peer, status=status)
            for peer in self._peers.values()
            if capability is None or capability in queues_of(peer)
        ]

    def cached(self) -> list[AgentInfo]:
        """Return the cached agents without starting a refresh. Their loads may be outdated."""
        return list(self._peers.values())

    def _status(self, peer: AgentInfo) -> str:
        if self.doubt is None:
            return peer.status
        return "suspect" if self.doubt(peer.id) else "alive"

    def get(self, id: str) -> AgentInfo | None:
        return self._peers.get(id)

    async def page(self, cursor: int = 0, count: int = 100) -> tuple[list[AgentInfo], int]:
        """Read up to ``count`` live agents from position ``cursor``. Return them and the next cursor (0 at the end).

        Heartbeats move agents between pages, so use `peers` for an exact list.
        """
        _, peers = await self._read(cursor, cursor + count - 1)
        return peers, cursor + count if len(peers) >= count else 0

    async def members(self, since: str = "0-0") -> AsyncIterator[Membership]:
        """Yield the membership events after ``since`` indefinitely. '0-0' starts at the oldest event and '$' at now.

        About 10,000 events are retained. A reader that falls further behind misses the older events.
        """
        if since == "$":
            newest = await self._store.command("XREVRANGE", self._keys.members, "+", "-", "COUNT", 1)
            since = str(newest[0][0]) if newest else "0-0"
        tail = Tail(self._store, "members", {self._keys.members: since})
        try:
            while True:
                for stream, entry, flat in await tail.next():
                    tail.cursors[stream] = entry
                    yield Membership.read(entry, fields_of(flat))
        finally:
            await tail.link.close()

    # -- Updating

    async def follow(self, cursor: str) -> None:
        """Load the cache. The caller must pass every feed entry after ``cursor`` to `take` until `unfollow`."""
        self.cursor = max(self.cursor, cursor, key=place)
        await self.look()
        self.followers += 1

    def unfollow(self) -> None:
        """Undo one call of `follow`."""
        self.followers -= 1

    def step_back(self, cursor: str) -> None:
        """Rewind to ``cursor`` after a failover to a primary that never received the later entries."""
        self.cursor = min(self.cursor, cursor, key=place)

    def take(self, cursor: str, fields: Mapping[str, str]) -> Membership:
        """Apply a feed entry to the cache and return it as an event."""
        event = Membership.read(cursor, fields)
        if place(cursor) <= place(self.cursor):
            return event
        self.cursor = cursor
        known = self._peers.get(event.agent)
        if event.type in ("left", "died"):
            self._peers.pop(event.agent, None)
        elif event.type in ("joined", "changed") and fields.get("name"):
            self._peers[event.agent] = replace(AgentInfo.of(event.agent, fields), busy=known.busy if known else 0)
        return event

    async def look(self) -> None:
        """Reload all agents from Redis."""
        newest, peers = await self._read(0, -1)
        self._refreshed_at = time.monotonic()
        seen = {peer.id: peer for peer in peers}
        if place(newest) >= place(self.cursor):
            self._peers = seen
            if not self.followers:
                self.cursor = newest
        else:
            # The feed has already delivered later changes, so keep its membership and update only the loads.
            self._peers = {id: seen.get(id, peer) for id, peer in self._peers.items()}

    async def _refresh_in_background(self) -> None:
        try:
            await self.look()
        except Forbidden:
            # The store has already logged this error.
            return
        except MeshError as error:
            _log.warning("could not refresh the agent list, which is %.1f s old: %s", self._age(), error)
        finally:
            self._refresh_task = None

    async def _read(self, first: int, last: int) -> tuple[str, list[AgentInfo]]:
        now, newest, *rows = await self._store.run("agent_list", [self._keys.prefix()], [first, last])
        names = ("name", "epoch", "capabilities", "types", "state", "slots", "busy", "lease", "skills")
        found = []
        for id, beat, *card in rows:
            fields = dict(zip(names, card, strict=False))
            found.append(AgentInfo.of(id, fields, (int(now) - number(beat)) / 1000))
        found.sort(key=lambda peer: (peer.name, peer.epoch))
        return str(newest), found

    def _age(self) -> float:
        age = time.monotonic() - self._refreshed_at
        return 0.0 if age == float("inf") else age

    async def close(self) -> None:
        """Cancel any background refresh."""
        if self._refresh_task:
            self._refresh_task.cancel()


def why_none(offering: list[AgentInfo], *, paused: bool = False) -> str:
    """Return the `NoCapableAgent` reason that explains why none of these agents can accept work."""
    if not offering:
        return "none_registered"
    if paused:
        return "all_paused"
    ready = [peer for peer in offering if peer.state == "ready"]
    if not ready:
        return "all_draining"
    return "all_full" if any(peer.status == "alive" for peer in ready) else "all_suspect"
