"""A picture of the live agents in memory, which costs no read to look at.

An agent keeps the picture by the members feed, which it reads together with its other streams; a client reads it at the
first call. The load of all agents comes by one read, in the background, and only while somebody asks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace

from streammesh.errors import Forbidden, MeshError
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.membership_events import Membership
from streammesh.runtime.protected_tasks import behind
from streammesh.store.lenient_replies import fields_of, number
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail, place
from streammesh.wire.keys import Keys
from streammesh.wire.printable import logger

#: A picture older than this, in seconds, is renewed in the background when somebody looks at it.
STALE = 1.0
#: A client that does not follow the feed waits for a new picture when its own is older than this, in seconds.
OUTDATED = 5.0

_log = logger("streammesh.peers")


class Roster:
    """The picture that one process has of the mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._peers: dict[str, AgentInfo] = {}
        self._looked = float("-inf")
        self._looking: asyncio.Task[None] | None = None
        #: How many followers give every entry of the feed to `take`: with one, the picture is current without a read.
        self.followers = 0
        #: Returns why the agent that keeps the picture suspects a peer, '' if it does not.
        #: A client judges by the last beat.
        self.doubt: Callable[[str], str] | None = None
        #: The last entry of the feed that is in the picture.
        self.cursor = "0-0"

    # -- reading

    async def peers(self, capability: str | None = None, *, fresh: bool = False) -> list[AgentInfo]:
        """The live agents (that offer ``capability``), in the order of their names; ``fresh`` reads them again, in one
        trip.

        Otherwise from memory: an agent always has it, a client reads it at the first call,
        and when it is older than 5 s.
        """
        age = time.monotonic() - self._looked
        if fresh or age == float("inf") or (age > OUTDATED and not self.followers):
            await self.look()
        return self.known(capability)

    def known(self, capability: str | None = None) -> list[AgentInfo]:
        """The agents in memory, at once. The picture is renewed in the background when it is older than a second."""
        age = time.monotonic() - self._looked
        if age > STALE * max(1.0, len(self._peers) / 50) and self._looking is None:
            self._looking = behind(self._look_behind())
        return [
            peer if (status := self._status(peer)) == peer.status else replace(peer, status=status)
            for peer in self._peers.values()
            if capability is None or capability in peer.capabilities
        ]

    def cached(self) -> list[AgentInfo]:
        """The agents in memory, without the background read that `known` may start. Their load may be outdated."""
        return list(self._peers.values())

    def _status(self, peer: AgentInfo) -> str:
        if self.doubt is None:
            return peer.status
        return "suspect" if self.doubt(peer.id) else "alive"

    def get(self, id: str) -> AgentInfo | None:
        """That one agent as it is in memory."""
        return self._peers.get(id)

    async def page(self, cursor: int = 0, count: int = 100) -> tuple[list[AgentInfo], int]:
        """Up to ``count`` live agents from place ``cursor`` on, read now, and where the next page begins (0: there is
        none).

        Beats move agents between pages: for an exact list of all use `peers`.
        """
        _, peers = await self._read(cursor, cursor + count - 1)
        return peers, cursor + count if len(peers) >= count else 0

    async def members(self, since: str = "0-0") -> AsyncIterator[Membership]:
        """The members feed after the place ``since`` ('0-0': from its beginning, '$': from now), in order, without end.

        About 10,000 entries are kept; a reader that is further behind misses the older ones.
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

    # -- keeping it current

    async def follow(self, cursor: str) -> None:
        """Take a picture; from now on every entry of the feed after ``cursor`` goes to `take`, until `unfollow`."""
        self.cursor = max(self.cursor, cursor, key=place)
        await self.look()
        self.followers += 1

    def unfollow(self) -> None:
        """End one `follow`."""
        self.followers -= 1

    def step_back(self, cursor: str) -> None:
        """The feed goes on after ``cursor``: the server that is the primary now never had later entries."""
        self.cursor = min(self.cursor, cursor, key=place)

    def take(self, cursor: str, fields: Mapping[str, str]) -> Membership:
        """Take in one entry of the feed."""
        one = Membership.read(cursor, fields)
        if place(cursor) <= place(self.cursor):
            return one
        self.cursor = cursor
        known = self._peers.get(one.agent)
        if one.type in ("left", "died"):
            self._peers.pop(one.agent, None)
        elif one.type in ("joined", "changed") and fields.get("name"):
            self._peers[one.agent] = replace(AgentInfo.of(one.agent, fields), busy=known.busy if known else 0)
        return one

    async def look(self) -> None:
        """Read all agents again."""
        newest, peers = await self._read(0, -1)
        self._looked = time.monotonic()
        seen = {peer.id: peer for peer in peers}
        if place(newest) >= place(self.cursor):
            self._peers = seen
            if not self.followers:
                self.cursor = newest
        else:
            # The feed has already brought later changes: of this read only the load is used.
            self._peers = {id: seen.get(id, peer) for id, peer in self._peers.items()}

    async def _look_behind(self) -> None:
        try:
            await self.look()
        except Forbidden:
            # The error is in the log already.
            return
        except MeshError as error:
            _log.warning("the picture of the mesh is %.1f s old: %s", self._since(), error)
        finally:
            self._looking = None

    async def _read(self, first: int, last: int) -> tuple[str, list[AgentInfo]]:
        now, newest, *rows = await self._store.run("agent_list", [self._keys.prefix()], [first, last])
        names = ("name", "epoch", "capabilities", "types", "state", "slots", "busy", "lease", "skills")
        found = []
        for id, beat, *card in rows:
            fields = dict(zip(names, card, strict=False))
            found.append(AgentInfo.of(id, fields, (int(now) - number(beat)) / 1000))
        found.sort(key=lambda peer: (peer.name, peer.epoch))
        return str(newest), found

    def _since(self) -> float:
        age = time.monotonic() - self._looked
        return 0.0 if age == float("inf") else age

    async def close(self) -> None:
        """Stop reading in the background."""
        if self._looking:
            self._looking.cancel()


def why_none(offering: list[AgentInfo], *, paused: bool = False) -> str:
    """Why no agent of ``offering`` can get new work:
    none_registered, all_paused, all_draining, all_suspect or all_full."""
    if not offering:
        return "none_registered"
    if paused:
        return "all_paused"
    ready = [peer for peer in offering if peer.state == "ready"]
    if not ready:
        return "all_draining"
    return "all_full" if any(peer.status == "alive" for peer in ready) else "all_suspect"
