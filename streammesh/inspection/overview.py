"""The state of the mesh, read-only: numbers for every capability, and one screen about the whole mesh."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.store.lenient_replies import fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: Timers of a shard that one script call looks up. With more, it takes a sample of that size.
DELAYED_SEEN = 1000
#: The most script calls per shard that `MeshOverview.delayed` makes.
DELAYED_CALLS = 10
#: Capabilities that one overview reads, unless the caller says otherwise.
PAGE = 500


@dataclass(frozen=True, slots=True)
class CapabilityStatus:
    """The work of one capability, over all shards and lanes. ``oldest`` is the age of the oldest waiting entry in
    seconds.

    ``waiting`` is exact: entries of the streams that no agent has read. ``agents`` counts the live ones that take new
    work; ``paused_by`` names who paused it ('' when it is not). ``entered`` and ``left`` count entries since the
    streams were made: two overviews make a rate.
    """

    capability: str
    waiting: int
    running: int
    delayed: int
    dead: int
    oldest: float | None
    agents: int
    paused_by: str
    entered: int
    left: int

    @property
    def paused(self) -> bool:
        return bool(self.paused_by)

    @property
    def idle(self) -> bool:
        """It has no work and no agent."""
        return not (self.waiting or self.running or self.delayed or self.dead or self.agents or self.paused_by)


@dataclass(frozen=True, slots=True)
class Rates:
    """Entries a second between two overviews: ``entered`` came in, ``left`` were finished (retries are counted as
    both)."""

    entered: float
    left: float


@dataclass(frozen=True, slots=True)
class Overview:
    """The state of a mesh at one moment. ``now_ms`` is the server's clock, ``next_due`` seconds until the next delayed
    task, ``inboxes`` entries that wait in inboxes of agents, ``unsorted`` delayed tasks whose capability was estimated
    from a sample, ``refused`` how often each limit of flows (hops, messages, tasks, fan_out, cycle, deadline) refused
    something, ``unreadable`` keys that hold another type than they should. ``known`` is the number of capabilities,
    approximate where there are more than in ``capabilities``: then those that live agents offer come first."""

    now_ms: int
    agents: tuple[AgentInfo, ...]
    capabilities: tuple[CapabilityStatus, ...]
    delayed: int
    unsorted: int
    next_due: float | None
    inboxes: int
    refused: Mapping[str, int] = field(default_factory=dict)
    unreadable: tuple[str, ...] = ()
    known: int = 0

    def states(self) -> dict[str, int]:
        """State -> number of agents."""
        return dict(Counter(agent.state for agent in self.agents))

    def rates(self, earlier: Overview) -> dict[str, Rates]:
        """Entries per second since an earlier overview, by capability."""
        seconds = max(0.001, (self.now_ms - earlier.now_ms) / 1000)
        before = {one.capability: one for one in earlier.capabilities}
        return {
            one.capability: Rates(
                max(0, one.entered - before[one.capability].entered) / seconds,
                max(0, one.left - before[one.capability].left) / seconds,
            )
            for one in self.capabilities
            if one.capability in before
        }


class MeshOverview:
    """Reads the overview of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)

    async def names(self) -> list[str]:
        """Every capability that was ever used, without the inboxes."""
        found: set[str] = set()
        for reply in await self._store.commands(
            [("SMEMBERS", self._keys.caps(shard)) for shard in range(self._keys.shards)]
        ):
            found.update(list_of(reply))
        return sorted(found - {"inbox"})

    async def page(self, limit: int = PAGE, agents: Iterable[AgentInfo] | None = None) -> tuple[list[str], int]:
        """Up to ``limit`` capabilities, sorted, and about how many are known. Where there are more, those that live
        ``agents`` offer come first."""
        found: dict[str, None] = {}
        whole_of_it = True
        shards = range(self._keys.shards)
        for shard in shards:
            cursor, size = "0", len(found)
            while len(found) - size <= limit:
                reply = await self._store.look("SSCAN", self._keys.caps(shard), cursor, "COUNT", limit)
                cursor, some = reply or ("0", [])
                found.update(dict.fromkeys(some))
                if cursor == "0":
                    break
            whole_of_it = whole_of_it and cursor == "0"
        found.pop("inbox", None)
        if whole_of_it and len(found) <= limit:
            return sorted(found), len(found)
        alive = agents if agents is not None else await self._registry.seen()
        offered = list(dict.fromkeys(name for agent in alive for name in agent.capabilities))[:limit]
        there = await self._store.commands([("SISMEMBER", self._keys.caps(), name) for name in offered])
        first = [name for name, known in zip(offered, there, strict=True) if known == 1]
        sizes = await self._store.commands([("SCARD", self._keys.caps(shard)) for shard in shards])
        listed = list(dict.fromkeys([*first, *found]))[:limit]
        return sorted(listed), max(len(found), *map(whole, sizes))

    async def existing(self, streams: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        """The existing ones of ``streams`` (their keys come second): most lanes of most capabilities do not exist."""
        there = await self._store.commands([("EXISTS", one[1]) for one in streams])
        return [one for one, known in zip(streams, there, strict=True) if known]

    async def now_ms(self) -> int:
        """The mesh's clock: the server's, except in meshes under test."""
        seconds, micros = await self._store.command("TIME")
        return int(seconds) * 1000 + int(micros) // 1000 + await self._store.ahead(self._keys.clock())

    async def capabilities(self) -> list[CapabilityStatus]:
        """Numbers for each capability of a page."""
        return list((await self.overview()).capabilities)

    async def delayed(self) -> Counter[str]:
        """Delayed tasks by capability, from up to ten times as many records as in `overview`. One call after the other,
        so that Redis serves other clients in between."""
        replies = []
        for shard in range(self._keys.shards):
            size = whole(await self._store.look("ZCARD", self._keys.due(shard)))
            calls = min(DELAYED_CALLS, math.ceil(size / DELAYED_SEEN))
            for part in range(calls):
                replies.append(await self._store.view("delayed", self._keys.prefix(shard), DELAYED_SEEN, part, calls))
        return _delayed(replies)

    async def overview(self, limit: int = PAGE) -> Overview:
        """Numbers for everything, and for up to ``limit`` capabilities: one call for each shard."""
        names, known = ([], 0) if self._keys.shards == 1 else await self.page(limit)
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(self._store.view("numbers", one, limit, DELAYED_SEEN, *names) for one in shards)
        )
        now = int(replies[0][0])
        agents = tuple(_agent(card, now) for card in reversed(replies[0][2]))
        offered = Counter(name for agent in agents if agent.state != "draining" for name in agent.capabilities)
        delayed = _delayed(reply[4] for reply in replies)
        capabilities = _capabilities([reply[3] for reply in replies], delayed, offered, now)
        total = sum(reply[4][0] for reply in replies)
        due = [max(0.0, (number(reply[8]) - now) / 1000) for reply in replies if reply[8]]
        refused = Counter[str]()
        for reply in replies:
            refused.update({name: whole(count) for name, count in fields_of(reply[6]).items()})
        return Overview(
            now,
            agents,
            capabilities,
            total,
            total - sum(reply[4][1] for reply in replies),
            min(due, default=None),
            sum(reply[5] for reply in replies),
            dict(refused),
            tuple(dict.fromkeys(key for reply in replies for key in reply[7])),
            known or max(len(capabilities), replies[0][1] if len(capabilities) >= limit else 0),
        )


def _agent(card: Sequence[Any], now: int) -> AgentInfo:
    """A live agent: its id, ms of its last beat, and its card."""
    id, beat, flat = card
    fields = fields_of(flat) or {"state": "unreadable"}
    return AgentInfo.of(id, fields, max(0.0, (now - number(beat)) / 1000), whole_card=True)


def _delayed(replies: Iterable[Sequence[Any]]) -> Counter[str]:
    """The sum of several replies of the script's `count_delayed`."""
    found = Counter[str]()
    for _, _, *counts in replies:
        found.update(dict(zip(counts[::2], counts[1::2], strict=True)))
    return found


def _capabilities(
    shards: Iterable[Sequence[Sequence[Any]]], delayed: Counter[str], offered: Counter[str], now: int
) -> tuple[CapabilityStatus, ...]:
    """The numbers of each capability, over all shards, by name."""
    sums: dict[str, list[int]] = {}
    paused: dict[str, str] = {}
    oldest: dict[str, float] = {}
    for name, by, *counts, first, first_in_line in (row for rows in shards for row in rows):
        sums[name] = [had + more for had, more in zip(sums.get(name, [0] * 5), counts, strict=True)]
        paused[name] = paused.get(name) or by
        if first:
            oldest[name] = max(oldest.get(name, 0.0), (now - number(first)) / 1000)
        # Empty without a line. A raw XADD may have put any string there.
        with contextlib.suppress(ValueError, OverflowError):
            since = datetime.fromisoformat(first_in_line).timestamp()
            oldest[name] = max(oldest.get(name, 0.0), round(now / 1000 - since, 3))
    found = []
    for name in sorted(sums):
        dead, waiting, running, entered, left = sums[name]
        ages = oldest.get(name)
        numbers = (waiting, running, delayed[name], dead, ages, offered[name], paused[name], entered, left)
        found.append(CapabilityStatus(name, *numbers))
    return tuple(found)
