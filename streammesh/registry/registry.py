"""The registry: live agents, their capabilities, and which of those are paused.

An agent is alive as long as its key lives: each beat renews it for one lease. Only this decides whether its work
may move. The registry is in shard 0; a lost one (restart without data, FLUSHALL) is rebuilt by the next beats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.errors import MeshMismatch, UnknownAgent
from streammesh.registry.a2a_card import agent_card
from streammesh.registry.agent_info import AgentInfo
from streammesh.store.lenient_replies import fields_of, list_of, number
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import check_text
from streammesh.wire.times import iso_now


@dataclass(frozen=True, slots=True)
class Card:
    """The data that an agent sends with every beat. ``lease`` in seconds."""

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
    """The reply to a beat: 'ok', 'back' (was gone), 'taken' or 'evicted'; the server's ms; the paused capabilities."""

    word: str
    now_ms: int
    paused: frozenset[str]

    @classmethod
    def of(cls, reply: Sequence[Any]) -> Beat:
        return cls(str(reply[0]), int(reply[1]), frozenset(reply[2:]))


@dataclass(frozen=True, slots=True)
class Expired:
    """Agents found dead now, and the live ones at ``at_ms``;
    the lease of ``spared`` of them has ended, but they may not be expired yet.

    ``vanished``: the dead agents that had no connection left, or were evicted; their work moves at once.
    """

    dead: tuple[str, ...]
    live: tuple[str, ...]
    at_ms: int
    spared: int
    vanished: frozenset[str]


class Registry:
    """The agents of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._shard0 = [keys.prefix()]

    # -- for agents

    async def join(self, card: Card) -> tuple[str, int]:
        """Register a process; returns its id (unique for ever) and the server's ms. Raises MeshMismatch where no id can
        be made.
        """
        id, now = await self._store.run(
            "agent_join", self._shard0, [card.name, card.boot, int(card.lease * 1000), *card.args()]
        )
        if id == "unreadable":
            raise MeshMismatch(
                f"the field epoch of {self._keys.meta} is {now!r}, which is not usable: expected the number of the "
                f"last agent; correct it: redis-cli HSET '{self._keys.meta}' epoch …"
            )
        return str(id), int(now)

    async def open_streams(self, shard: int, streams: Sequence[tuple[str, str]], agent: str) -> None:
        """Make sure that (stream, capability or '' for the inbox) exist with their groups."""
        await self._store.run(
            "stream_open",
            [self._keys.prefix(shard), *(stream for stream, _ in streams)],
            [*(capability for _, capability in streams), agent],
        )

    def beat(self, id: str, card: Card, number: int, counted: str) -> tuple[str, list[str], list[Any]]:
        """The script (name, keys, arguments) that renews the registration: for the heartbeat's thread. ``number`` and
        ``counted`` are the agent's report about its tasks, which is counted once, however often it comes."""
        said = [id, card.name, id.rpartition(".")[2], card.boot, int(card.lease * 1000), number, counted]
        return "agent_beat", self._shard0, [*said, *card.args()]

    async def leave(self, id: str, card: Card) -> None:
        """Remove the registration; the agent's inbox must have been drained before."""
        await self._store.run("agent_leave", self._shard0, [id, card.boot, *card.capabilities])

    async def expire(self, limit: int = 50, *, spare: float = 0.0, stall: float = 1e6) -> Expired:
        """Expire agents whose lease has ended; any agent may, any number at once. ``limit`` 0 expires nobody.

        After a gap of more than ``stall`` seconds in the sweeping nobody is expired for a while. When most are silent
        at once, only those that have been silent for ``spare`` seconds are expired.
        """
        dead, live, now, spared, vanished = await self._store.run(
            "agent_expire", self._shard0, [limit, int(spare * 1000), int(stall * 1000)]
        )
        return Expired(tuple(dead), tuple(live), int(now), int(spared), frozenset(vanished))

    async def vanish(self, missed: Mapping[str, str]) -> tuple[str, ...]:
        """Expire agents because they have no connection left, whatever their lease; returns the expired ones.

        ``missed``: id -> its last beat when its connections were missed. An agent that has beaten since is left alone.
        """
        return tuple(
            await self._store.run(
                "agent_remove_disconnected", self._shard0, [word for one in missed.items() for word in one]
            )
        )

    async def offered(self) -> tuple[str, ...]:
        """The capabilities that registered agents offer."""
        said: list[str] = await self._store.command("HVALS", self._keys.offers)
        return tuple(sorted({name for one in said for name in one.split()}))

    # -- for everybody

    async def agents(self) -> list[AgentInfo]:
        """All live agents, in the order of their last beats, newest first; one whose card is no hash is in state
        `unreadable`.
        """
        scored: list[str] = await self._store.command("ZRANGE", self._keys.agents, 0, -1, "WITHSCORES")
        replies = await self._store.commands([("TIME",), *(("HGETALL", self._keys.agent(id)) for id in scored[::2])])
        return await self._alive(scored, replies[1:], replies[0])

    async def seen(self) -> list[AgentInfo]:
        """The same for inspection, in one call: nobody where the key of the agents has another type."""
        index = ("ZRANGE", self._keys.agents, 0, -1, "WITHSCORES")
        (scored, cards), (time,) = await asyncio.gather(
            self._store.each(index, ("HGETALL", self._keys.agent("*"))), self._store.commands([("TIME",)])
        )
        return await self._alive(scored, [card for (card,) in cards], time)

    async def _alive(self, scored: Sequence[str], cards: Sequence[Any], time: Sequence[Any]) -> list[AgentInfo]:
        """The agents with these ids and last beats, and a card each, at that time of the server."""
        seconds, micros = time
        now = int(seconds) * 1000 + int(micros) // 1000 + await self._store.ahead(self._keys.clock())
        found = []
        for id, beat, flat in zip(scored[::2], scored[1::2], cards, strict=True):
            if flat:
                fields = {"state": "unreadable"} if isinstance(flat, Exception) else fields_of(flat)
                silent = max(0.0, (now - number(beat)) / 1000)
                found.append(AgentInfo.of(id, fields, silent, whole_card=True))
        return found[::-1]

    async def resolve(self, to: str) -> AgentInfo:
        """The live agent with that id, or the least busy one with that name.
        Raises UnknownAgent, which names the live agents."""
        everyone = await self.agents()
        matches = [agent for agent in everyone if to in (agent.id, agent.name)]
        if not matches:
            names = ", ".join(sorted(agent.id for agent in everyone)[:8]) or "nobody"
            raise UnknownAgent(f"no live agent has the id or name {to!r}; alive: {names}")
        return min(matches, key=lambda agent: (agent.load, agent.id))

    async def card(self, agent: str) -> dict[str, Any]:
        """The A2A AgentCard of a live agent (id or name), as JSON values; see `streammesh.registry.a2a_card`. Raises
        UnknownAgent.
        """
        one = await self.resolve(agent)
        said = await self._store.commands([("HGETALL", self._keys.cap(name)) for name in one.capabilities])
        skills = [(name, fields_of(flat)) for name, flat in zip(one.capabilities, said, strict=True)]
        workflows = one.fields.get("workflows", "").split()
        return agent_card(self._keys.namespace, one.id, one.name, skills, one.skills, workflows, one.types)

    async def capabilities(self, some: Iterable[str] | None = None) -> dict[str, dict[str, str]]:
        """Every capability that was ever used, or each of ``some`` -> the fields of its hash (paused, retries, timeout
        …).
        """
        names = set(some or ())
        for reply in (
            ()
            if some is not None
            else await self._store.commands(
                [("SMEMBERS", self._keys.caps(shard)) for shard in range(self._keys.shards)]
            )
        ):
            names.update(list_of(reply))
        listed = sorted(names - {"inbox"})
        hashes = await self._store.commands([("HGETALL", self._keys.cap(name)) for name in listed])
        return {name: fields_of(flat) for name, flat in zip(listed, hashes, strict=True)}

    async def cards(self, most: int) -> dict[str, dict[str, str]]:
        """The same of up to ``most`` capabilities, in one call."""
        index = ("SRANDMEMBER", self._keys.caps(), most)
        names, flats = await self._store.each(index, ("HGETALL", self._keys.cap("*")))
        return {name: fields_of(flat) for name, (flat,) in zip(names, flats, strict=True)}

    async def describe(self, cards: Mapping[str, Mapping[str, str]]) -> None:
        """Write the descriptions of capabilities into their hashes, in one round trip. A full server keeps the old
        ones."""
        await self._store.commands(
            ("HSET", self._keys.cap(capability), *(item for pair in fields.items() for item in pair))
            for capability, fields in cards.items()
            if fields
        )

    async def pause(self, capability: str, *, by: str = "client") -> bool:
        """Stop agents from taking new tasks of a capability; running ones finish. False when it was paused already."""
        capability = check_name(capability, "capability")
        check_text(by, "by")
        return bool(await self._store.run("capability_pause", self._shard0, [capability, "pause", by]))

    async def resume(self, capability: str, *, by: str = "client") -> bool:
        """Let agents take tasks of the capability again. False when it was not paused."""
        capability = check_name(capability, "capability")
        check_text(by, "by")
        return bool(await self._store.run("capability_pause", self._shard0, [capability, "resume", by]))

    async def paused(self, capabilities: Iterable[str]) -> frozenset[str]:
        """Those of ``capabilities`` that are paused."""
        names = list(capabilities)
        said = await self._store.commands([("HGET", self._keys.cap(name), "paused") for name in names])
        return frozenset(name for name, by in zip(names, said, strict=True) if by and isinstance(by, str))

    async def drain(self, agent: str, *, by: str = "client") -> str:
        """Ask a live agent to finish and leave; returns its id. Raises UnknownAgent."""
        id = (await self.resolve(agent)).id
        await self.record_act("drain", agent=id, by=by)
        return id

    async def evict(self, id: str, *, by: str = "client") -> None:
        """Evict a live agent from the registry: its work moves at once, and its process, if it still runs, stops.

        For an agent that hangs, and holds up its work. Raises UnknownAgent; a name is not enough.
        """
        if await self._store.run("agent_evict", self._shard0, [id, check_text(by, "by")]) == "missing":
            raise UnknownAgent(f"no live agent has the id {id!r}; see `streammesh agents ls`")

    async def record_act(self, kind: str, **fields: str) -> None:
        """Put an act of an operator on record, in the control stream, which agents read."""
        flat = [item for name, word in fields.items() for item in (name, check_text(word, name))]
        await self._store.command(
            "XADD", self._keys.control, "MAXLEN", "~", 1000, "*", "type", kind, *flat, "at", iso_now()
        )
