"""The registry of live agents and of capabilities, including which are paused.

An agent is alive while its key exists, and each heartbeat renews that key for one lease. Only this key decides whether
its work can be reassigned. The registry is in shard 0. If Redis loses it, the next heartbeats rebuild it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any

from streammesh.errors import ConfigError, MeshMismatch, UnknownAgent
from streammesh.registry.a2a_card import agent_card
from streammesh.registry.agent_info import AgentInfo
from streammesh.store.lenient_replies import fields_of, list_of, number
from streammesh.text.commands import command_line, redis_line
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import check_text
from streammesh.wire.times import iso_now

if TYPE_CHECKING:
    from streammesh.store.store import Store


@dataclass(frozen=True, slots=True)
class Card:
    """The data that an agent sends with every heartbeat. ``lease`` is in seconds."""

    name: str
    boot: str
    lease: float
    capabilities: tuple[str, ...]
    fields: Mapping[str, str | int | float]

    def args(self) -> list[Any]:
        flat: list[Any] = ["capabilities", " ".join(self.capabilities), "lease", self.lease]
        for name, value in self.fields.items():
            flat += (name, value)
        return [len(flat) // 2, *flat, *self.capabilities]


@dataclass(frozen=True, slots=True)
class Beat:
    """The reply to a heartbeat. ``word`` is ok, back (the agent had expired), taken or evicted."""

    word: str
    now_ms: int
    #: None if no pause can have changed since an earlier heartbeat.
    paused: frozenset[str] | None
    #: The monotonic time just before the heartbeat's card was made.
    asked_at: float
    #: If the next card has this as its ``pauses_read``, unchanged pauses are not read again.
    pauses_mark: str = ""

    @classmethod
    def of(cls, reply: Sequence[Any], asked_at: float) -> Beat:
        word, now, *paused = reply
        mark = paused.pop(0)[1:] if paused and paused[0].startswith("@") else ""
        return cls(str(word), int(now), None if paused == ["?"] else frozenset(paused), asked_at, mark)


@dataclass(frozen=True, slots=True)
class Expired:
    """The result of an expiry sweep at time ``at_ms``.

    ``live`` includes the agents whose leases have run out but that may not be expired yet. ``vanished`` holds the
    dead agents that were evicted or had no connections left. Their work is reassigned immediately.
    """

    dead: tuple[str, ...]
    live: tuple[str, ...]
    at_ms: int
    vanished: frozenset[str]


class Registry:
    """Reads and updates the registry of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._shard0 = [keys.prefix()]

    # -- Agent operations

    async def join(self, card: Card) -> tuple[str, int]:
        """Register an agent process. Return its ID, which is never reused, and the Redis time in ms.

        Raises `MeshMismatch` if the epoch counter is corrupt.
        """
        id, now = await self._store.run(
            "agent_join", self._shard0, [card.name, card.boot, int(card.lease * 1000), *card.args()]
        )
        if id == "unreadable":
            raise MeshMismatch(
                "the agent cannot join, because the counter for agent IDs (the field epoch of the Redis key "
                f"{self._keys.meta}) has the invalid value {now!r}; set it to the highest number at the end of any "
                f"agent ID: {redis_line('HSET', self._keys.meta, 'epoch', 'NUMBER')}"
            )
        return str(id), int(now)

    async def open_streams(self, shard: int, streams: Sequence[tuple[str, str]], agent: str) -> None:
        """Create any missing streams and consumer groups. Each item is (stream, capability or '' for the inbox)."""
        await self._store.run(
            "stream_open",
            [self._keys.prefix(shard), *(stream for stream, _ in streams)],
            [*(capability for _, capability in streams), agent],
        )

    def beat(self, id: str, card: Card, number: int, counted: str) -> tuple[str, list[str], list[Any]]:
        """Return the (name, keys, arguments) of the script that the heartbeat thread runs.

        ``number`` and ``counted`` are the agent's task report, which is counted once even if it is sent again.
        """
        args = [id, card.name, id.rpartition(".")[2], card.boot, int(card.lease * 1000), number, counted]
        return "agent_beat", self._shard0, [*args, *card.args()]

    async def leave(self, id: str, card: Card, unfinished: int | None = None) -> None:
        """Remove an agent's registration. ``unfinished`` counts the work that its drain has interrupted."""
        args = [id, card.boot, "" if unfinished is None else unfinished, *card.capabilities]
        await self._store.run("agent_leave", self._shard0, args)

    async def expire(self, limit: int = 50, *, spare: float = 0.0, stall: float = 1e6) -> Expired:
        """Expire up to ``limit`` agents whose leases have run out. Concurrent calls are safe.

        Expiry is suspended for a while after a gap of more than ``stall`` seconds between sweeps. If most agents are
        silent, only those that have been silent for ``spare`` seconds are expired.
        """
        dead, live, now, _, vanished = await self._store.run(
            "agent_expire", self._shard0, [limit, int(spare * 1000), int(stall * 1000)]
        )
        return Expired(tuple(dead), tuple(live), int(now), frozenset(vanished))

    async def vanish(self, missed: Mapping[str, str]) -> tuple[str, ...]:
        """Expire disconnected agents regardless of their leases, and return their IDs.

        ``missed`` maps each ID to its last heartbeat when it was found disconnected. An agent that has sent a newer
        heartbeat is not expired.
        """
        return tuple(await self._store.run("agent_remove_disconnected", self._shard0, [*chain(*missed.items())]))

    # -- Client operations

    async def agents(self) -> list[AgentInfo]:
        """Return all live agents, most recent heartbeat first. A corrupt card gives the state `unreadable`."""
        return (await self.agents_and_overdue())[0]

    async def agents_and_overdue(self) -> tuple[list[AgentInfo], list[str]]:
        """Return the live agents, and the IDs of those whose card has expired but that no sweep has declared dead.

        After an outage that outlasts the lease, every agent is overdue until its next heartbeat.
        """
        scored: list[str] = await self._store.command("ZRANGE", self._keys.agents, 0, -1, "WITHSCORES")
        replies = await self._store.commands([("TIME",), *(("HGETALL", self._keys.agent(id)) for id in scored[::2])])
        overdue = [id for id, card in zip(scored[::2], replies[1:], strict=True) if not card]
        return await self._alive(scored, replies[1:], replies[0]), overdue

    async def seen(self) -> list[AgentInfo]:
        """Return the live agents in one round trip, for inspection. An index key of the wrong type gives []."""
        index = ("ZRANGE", self._keys.agents, 0, -1, "WITHSCORES")
        (scored, cards), (time,) = await asyncio.gather(
            self._store.each(index, ("HGETALL", self._keys.agent("*"))), self._store.commands([("TIME",)])
        )
        return await self._alive(scored, [card for (card,) in cards], time)

    async def _alive(self, scored: Sequence[str], cards: Sequence[Any], time: Sequence[Any]) -> list[AgentInfo]:
        """Build snapshots from (ID, heartbeat time) pairs, their cards and the reply to `TIME`."""
        seconds, micros = time
        now = int(seconds) * 1000 + int(micros) // 1000 + await self._store.clock_offset_ms(self._keys.clock())
        found = []
        for id, beat, flat in zip(scored[::2], scored[1::2], cards, strict=True):
            if flat:
                fields = {"state": "unreadable"} if isinstance(flat, Exception) else fields_of(flat)
                silent = max(0.0, (now - number(beat)) / 1000)
                found.append(AgentInfo.of(id, fields, silent, whole_card=True))
        return found[::-1]

    async def resolve(self, to: str) -> AgentInfo:
        """Return the live agent with this ID, or the least busy agent with this name. Raises `UnknownAgent`."""
        everyone = await self.agents()
        matches = [agent for agent in everyone if to in (agent.id, agent.name)]
        if not matches:
            names = ", ".join(sorted(agent.id for agent in everyone)[:8]) or "none"
            raise UnknownAgent(f"no live agent has the id or name {to!r}; live agents: {names}")
        return min(matches, key=lambda agent: (agent.load, agent.id))

    async def card(self, agent: str) -> dict[str, Any]:
        """Return the A2A AgentCard of a live agent, given by ID or name. Raises `UnknownAgent`."""
        info = await self.resolve(agent)
        names = info.capabilities
        hashes = await self._store.commands([("HGETALL", self._keys.cap(name)) for name in names])
        skills = [(name, fields_of(flat)) for name, flat in zip(names, hashes, strict=True)]
        workflows = info.fields.get("workflows", "").split()
        return agent_card(self._keys.namespace, info.id, info.name, skills, info.skills, workflows, info.types)

    async def capabilities(self, some: Iterable[str] | None = None) -> dict[str, dict[str, str]]:
        """Return the hash fields (paused, retries, timeout and so on) of ``some`` or all known capabilities."""
        if some is None:
            reads = [("SMEMBERS", self._keys.caps(shard)) for shard in range(self._keys.shards)]
            some = [name for reply in await self._store.commands(reads) for name in list_of(reply)]
        listed = sorted(set(some) - {"inbox"})
        hashes = await self._store.commands([("HGETALL", self._keys.cap(name)) for name in listed])
        return {name: fields_of(flat) for name, flat in zip(listed, hashes, strict=True)}

    async def cards(self, most: int) -> dict[str, dict[str, str]]:
        """Return the hash fields of up to ``most`` capabilities in one round trip."""
        index = ("SRANDMEMBER", self._keys.caps(), most)
        names, flats = await self._store.each(index, ("HGETALL", self._keys.cap("*")))
        return {name: fields_of(flat) for name, (flat,) in zip(names, flats, strict=True)}

    async def describe(self, cards: Mapping[str, Mapping[str, str]]) -> None:
        """Store capability descriptions in one round trip."""
        await self._store.commands(
            ("HSET", self._keys.cap(capability), *(item for pair in fields.items() for item in pair))
            for capability, fields in cards.items()
            if fields
        )

    async def pause(self, capability: str, *, by: str = "client") -> bool:
        """Stop agents from claiming a capability's tasks. Running tasks finish. Return False if already paused."""
        capability = check_name(capability, "capability")
        check_text(by, "by")
        if problem := await self.why_not_pausable(capability):
            raise ConfigError(problem)
        return bool(await self._store.run("capability_pause", self._shard0, [capability, "pause", by]))

    async def why_not_pausable(self, name: str) -> str:
        """Return an error message if ``name`` is only a workflow, or ''. An unknown name may be deployed later."""
        shards = range(self._keys.shards)
        if 1 in await self._store.commands([("SISMEMBER", self._keys.caps(shard), name) for shard in shards]):
            return ""
        replies = await self._store.commands([("SMEMBERS", self._keys.workflows(shard)) for shard in shards])
        if not any(known.partition("@")[0] == name for reply in replies for known in list_of(reply)):
            return ""
        pause = command_line("run pause", options=["--workflow", name], mesh=self._keys.namespace)
        return (
            f"{name} is a workflow, but only a capability can be paused by name; pause its open runs with "
            f"`{pause}` or RunHandle.pause, and a schedule with `streammesh schedule pause`"
        )

    async def resume(self, capability: str, *, by: str = "client") -> bool:
        """Let agents claim a capability's tasks again. Return False if it was not paused."""
        capability = check_name(capability, "capability")
        check_text(by, "by")
        return bool(await self._store.run("capability_pause", self._shard0, [capability, "resume", by]))

    async def paused(self, capabilities: Iterable[str]) -> frozenset[str]:
        """Return the given capabilities that are paused."""
        names = list(capabilities)
        paused_by = await self._store.commands([("HGET", self._keys.cap(name), "paused") for name in names])
        return frozenset(name for name, by in zip(names, paused_by, strict=True) if by and isinstance(by, str))

    async def drain(self, agent: str, *, by: str = "client") -> str:
        """Ask a live agent to finish its work and exit, and return its ID. Raises `UnknownAgent`."""
        id = (await self.resolve(agent)).id
        await self.record_act("drain", agent=id, by=by)
        return id

    async def evict(self, id: str, *, by: str = "client") -> None:
        """Evict a hung agent. Its work is reassigned immediately, and its process stops if it is still running.

        ``id`` must be an agent ID and not a name. Raises `UnknownAgent`.
        """
        if await self._store.run("agent_evict", self._shard0, [id, check_text(by, "by")]) == "missing":
            raise UnknownAgent(f"no live agent has the id {id!r}; see `streammesh agents ls`")

    async def record_act(self, kind: str, **fields: str) -> None:
        """Record an operator action in the control stream, which all agents read."""
        flat = [item for name, value in fields.items() for item in (name, check_text(value, name))]
        await self._store.command(
            "XADD", self._keys.control, "MAXLEN", "~", 1000, "*", "type", kind, *flat, "at", iso_now()
        )
