"""Reads the current state of a mesh: its agents, and queue statistics for each capability."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.registry.registry import Registry
from streammesh.store.lenient_replies import fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.roles import is_role_capability

#: How many timers per shard one script call reads. If there are more, it takes a sample of this size.
DELAYED_SEEN = 1000
#: The maximum number of script calls per shard in `MeshOverview.delayed`.
DELAYED_CALLS = 10
#: The default number of capabilities in an overview.
PAGE = 500


@dataclass(frozen=True, slots=True)
class CapabilityStatus:
    """Queue statistics for one capability, across all shards and priorities.

    - `waiting`: the exact number of tasks that no agent has claimed.
    - `oldest`: the age of the oldest waiting task in seconds.
    - `agents`: the number of live agents that accept new work.
    - `paused_by`: who paused the capability, or an empty string.
    - `entered` and `left`: the entries added and removed since the queue was created. Use them to compute rates.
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
        """Whether the capability has no tasks and no agents, and is not paused. An unused role queue is idle too."""
        # Every message handler has a queue, even if no caller uses roles.
        served = self.agents and (self.left or not is_role_capability(self.capability))
        return not (self.waiting or self.running or self.delayed or self.dead or served or self.paused_by)


@dataclass(frozen=True, slots=True)
class Rates:
    """Tasks per second that entered and left a queue between two overviews. A retry counts as both."""

    entered: float
    left: float


@dataclass(frozen=True, slots=True)
class Overview:
    """The state of a mesh at one moment.

    - `now_ms`: the server's clock.
    - `next_due`: the seconds until the next delayed task is due.
    - `unsorted`: the number of delayed tasks whose capability was estimated from a sample.
    - `inboxes`: the number of entries waiting in agent inboxes.
    - `refused`: rejections by each flow limit (`hops`, `messages`, `tasks`, `fan_out`, `cycle`, `deadline`).
    - `unreadable`: the keys that have the wrong Redis type.
    - `known`: the total number of capabilities. If they do not all fit in `capabilities`, the total is approximate
      and capabilities with live agents are preferred.
    """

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
        """Count the agents in each state."""
        return dict(Counter(agent.state for agent in self.agents))

    def rates(self, earlier: Overview) -> dict[str, Rates]:
        """Compute each capability's rates since an earlier overview."""
        seconds = max(0.001, (self.now_ms - earlier.now_ms) / 1000)
        before = {status.capability: status for status in earlier.capabilities}
        return {
            status.capability: Rates(
                max(0, status.entered - before[status.capability].entered) / seconds,
                max(0, status.left - before[status.capability].left) / seconds,
            )
            for status in self.capabilities
            if status.capability in before
        }


class MeshOverview:
    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)

    async def names(self) -> list[str]:
        """List every capability that was ever used, excluding agent inboxes."""
        replies = await self._store.commands(("SMEMBERS", self._keys.caps(shard)) for shard in range(self._keys.shards))
        return sorted({name for reply in replies for name in list_of(reply)} - {"inbox"})

    async def page(self, limit: int = PAGE, agents: Iterable[AgentInfo] | None = None) -> tuple[list[str], int]:
        """Return up to `limit` sorted capability names and the approximate total.

        If there are more, capabilities that the live `agents` offer are preferred.
        """
        found: dict[str, None] = {}
        complete = True
        shards = range(self._keys.shards)
        for shard in shards:
            cursor, size = "0", len(found)
            while len(found) - size <= limit:
                reply = await self._store.look("SSCAN", self._keys.caps(shard), cursor, "COUNT", limit)
                cursor, batch = reply or ("0", [])
                found.update(dict.fromkeys(batch))
                if cursor == "0":
                    break
            complete = complete and cursor == "0"
        found.pop("inbox", None)
        if complete and len(found) <= limit:
            return sorted(found), len(found)
        alive = agents if agents is not None else await self._registry.seen()
        offered = list(dict.fromkeys(name for agent in alive for name in queues_of(agent)))[:limit]
        registered = await self._store.commands([("SISMEMBER", self._keys.caps(), name) for name in offered])
        first = [name for name, known in zip(offered, registered, strict=True) if known == 1]
        sizes = await self._store.commands([("SCARD", self._keys.caps(shard)) for shard in shards])
        listed = list(dict.fromkeys([*first, *found]))[:limit]
        return sorted(listed), max(len(found), *map(whole, sizes))

    async def existing(self, streams: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        """Keep the tuples whose second item is an existing key. Most priority streams are never created."""
        exists = await self._store.commands([("EXISTS", stream[1]) for stream in streams])
        return [stream for stream, known in zip(streams, exists, strict=True) if known]

    async def now_ms(self) -> int:
        """Return the server's time in ms, plus the offset of a test clock."""
        seconds, micros = await self._store.command("TIME")
        return int(seconds) * 1000 + int(micros) // 1000 + await self._store.clock_offset_ms(self._keys.clock())

    async def capabilities(self) -> list[CapabilityStatus]:
        """Return statistics for the first page of capabilities."""
        return list((await self.overview()).capabilities)

    async def delayed(self) -> Counter[str]:
        """Count delayed tasks per capability from up to ten times as many records as `overview` reads.

        The calls are sequential, so that Redis can serve other clients in between.
        """
        replies = []
        for shard in range(self._keys.shards):
            size = whole(await self._store.look("ZCARD", self._keys.due(shard)))
            calls = min(DELAYED_CALLS, math.ceil(size / DELAYED_SEEN))
            for part in range(calls):
                replies.append(await self._store.view("delayed", self._keys.prefix(shard), DELAYED_SEEN, part, calls))
        return _delayed(replies)

    async def overview(self, limit: int = PAGE) -> Overview:
        """Read the mesh totals and up to `limit` capabilities, with one call per shard."""
        names, known = ([], 0) if self._keys.shards == 1 else await self.page(limit)
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(self._store.view("numbers", shard, limit, DELAYED_SEEN, *names) for shard in shards)
        )
        now = int(replies[0][0])
        agents = tuple(_agent(card, now) for card in reversed(replies[0][2]))
        offered = Counter(name for agent in agents if agent.state != "draining" for name in queues_of(agent))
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
            known or max(len(capabilities), replies[0][1] if replies[0][1] > limit else 0),
        )


def _agent(row: Sequence[Any], now: int) -> AgentInfo:
    """Parse a live agent's ID, last heartbeat time and registry fields."""
    id, heartbeat, flat = row
    fields = fields_of(flat) or {"state": "unreadable"}
    return AgentInfo.of(id, fields, max(0.0, (now - number(heartbeat)) / 1000), whole_card=True)


def _delayed(replies: Iterable[Sequence[Any]]) -> Counter[str]:
    """Add up several replies of the Lua function `count_delayed`."""
    found = Counter[str]()
    for _, _, *counts in replies:
        found.update(dict(zip(counts[::2], counts[1::2], strict=True)))
    return found


def _capabilities(
    shards: Iterable[Sequence[Sequence[Any]]], delayed: Counter[str], offered: Counter[str], now: int
) -> tuple[CapabilityStatus, ...]:
    """Combine the per-shard rows into one status per capability, sorted by name."""
    sums: dict[str, list[int]] = {}
    paused: dict[str, str] = {}
    oldest: dict[str, float] = {}
    for name, by, *counts, first, first_in_line in (row for rows in shards for row in rows):
        sums[name] = [total + count for total, count in zip(sums.get(name, [0] * 5), counts, strict=True)]
        paused[name] = paused.get(name) or by
        if first:
            oldest[name] = max(oldest.get(name, 0.0), (now - number(first)) / 1000)
        # Empty if no task waits for a limit. A raw XADD may have put any string there.
        with contextlib.suppress(ValueError, OverflowError):
            since = datetime.fromisoformat(first_in_line).timestamp()
            oldest[name] = max(oldest.get(name, 0.0), round(now / 1000 - since, 3))
    found = []
    for name in sorted(sums):
        dead, waiting, running, entered, left = sums[name]
        age = oldest.get(name)
        numbers = (waiting, running, delayed[name], dead, age, offered[name], paused[name], entered, left)
        found.append(CapabilityStatus(name, *numbers))
    return tuple(found)
