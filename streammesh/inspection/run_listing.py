"""Lists runs, and counts them by state. Read-only: one call for each shard, bounded whatever the size of the mesh.

The numbers are exact, and the paused, stuck and queued runs are all found. The others are looked for among those that
were started last. The list is no snapshot of several shards.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from streammesh.inspection.all_records import matching
from streammesh.inspection.list_filters import LOOKED_AT, check_limit, since_text
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.runs.record import RunRecord, RunState
from streammesh.store.lenient_replies import fields_of, list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import GROUP, Keys
from streammesh.wire.option_checks import sent_headers
from streammesh.wire.text_checks import plain

#: Every state of a run; the last three are final.
STATES = tuple(RunState)
FINAL = frozenset(STATES[5:])
#: The fields of a listed head. Result and status are not read: they may be large.
FIELDS = (
    "state",
    "started_at",
    "capability",
    "version",
    "agent",
    "attempt",
    "finished_at",
    "error",
    "parent",
    "paused",
    "waits",
    "generation",
    "entry",
)
#: The most workflows that one look goes through.
NAMES = 500
#: Heads that are read whole in one round trip.
PAGE = 500


@dataclass(frozen=True, slots=True)
class RunsListed:
    """Heads, newest first. ``complete`` is False when there may be more than a look goes through."""

    runs: tuple[RunRecord, ...]
    complete: bool


@dataclass(frozen=True, slots=True)
class RunNumbers:
    """How many runs are in each open state; ``nobody`` is workflow[@version] -> queued runs that no live agent can
    execute. ``ended`` is how many have ended in each final state since the mesh was made.

    ``complete`` is False where there are more workflows than were counted.
    """

    states: Mapping[str, int]
    nobody: Mapping[str, int]
    complete: bool
    ended: Mapping[str, int]
    #: workflow[@version] of the live agents.
    offered: Collection[str] = ()
    #: workflow -> its queued and running runs, over all versions.
    active: Mapping[str, int] = field(default_factory=dict)

    @property
    def any(self) -> bool:
        return any(self.states.values())


def stream_of(head: RunRecord) -> str:
    """The workflow of a run with its version, as in ``{mesh}:runs:<workflow>[@<version>]``."""
    version = head.fields.get("version", "1")
    return head.workflow if version == "1" else f"{head.workflow}@{version}"


def offered_by(agent: AgentInfo) -> tuple[str, ...]:
    """The workflows of a live agent, each with its version: ``digest digest@2``."""
    return tuple(agent.fields.get("workflows", "").split())


class RunListing:
    """Lists and counts the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)

    async def workflows(self, agents: Iterable[AgentInfo] | None = None) -> list[str]:
        """Every workflow[@version] that was ever started, or that a live agent has: one of ``agents``, if given."""
        found: set[str] = set()
        for reply in await self._store.commands(
            [("SMEMBERS", self._keys.workflows(n)) for n in range(self._keys.shards)]
        ):
            found.update(list_of(reply))
        for agent in await self._registry.seen() if agents is None else agents:
            found.update(offered_by(agent))
        return sorted(found)

    async def runs(
        self,
        states: Collection[str],
        workflow: str | None = None,
        limit: int = 50,
        since: datetime | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        looked_at: int = LOOKED_AT,
    ) -> RunsListed:
        """Up to ``limit`` runs in one of ``states``, newest first; ``workflow`` with or without its version.

        ``since``: only those that were started then or later; ``headers``: only those that have all of them;
        ``looked_at``: the most runs of each shard that are read. Raises InvalidPayload when ``since`` has no time zone.
        """
        sent = sent_headers(headers)
        workflow = plain(workflow or "")
        asked = (looked_at, check_limit(limit), NAMES, workflow, since_text(since), f" {' '.join(states)} ")
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(self._store.view("run_list", one, *asked, len(sent), *sent, *FIELDS) for one in shards)
        )
        heads = [
            RunRecord(id, {name: text for name, text in zip(FIELDS, fields, strict=False) if text})
            for _, rows in replies
            for id, *fields in rows
        ]
        heads.sort(key=lambda head: (head.fields.get("started_at", ""), head.id), reverse=True)
        return RunsListed(tuple(heads[:limit]), all(complete for complete, _ in replies))

    async def every(
        self,
        states: Collection[str],
        workflow: str | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        since: datetime | None = None,
    ) -> AsyncIterator[list[RunRecord]]:
        """All runs that match, in no order, some at a time: for an act on all of them. The options are those of `runs`.

        A run that a bare XADD started has no head before an agent takes it. Raises InvalidPayload.
        """
        sent, begin = sent_headers(headers), since_text(since)

        def fits(record: Mapping[str, Any]) -> bool:
            if record.get("state") not in states or (record["started_at"] or "") < begin:
                return False
            name, version = record["capability"], record["version"] or "1"
            known = (None, name, name if version == "1" else f"{name}@{version}")
            return workflow in known and [record[name] for name in sent[::2]] == [*sent[1::2]]

        names = ("state", "started_at", "capability", "version", *sent[::2])
        async for page in matching(self._store, self._keys, "run", names, fits):
            yield [RunRecord(id, fields) for id, fields in page]

    async def with_status(self, runs: Iterable[RunRecord]) -> list[RunRecord]:
        """The same heads with what their workflows have set by `Run.set_status`."""
        heads = list(runs)
        said = await self._store.commands([("HGET", self._keys.run(head.id), "status") for head in heads])
        return [
            RunRecord(head.id, {**head.fields, "status": text}) if isinstance(text, str) else head
            for head, text in zip(heads, said, strict=True)
        ]

    async def with_waits(self, runs: Iterable[RunRecord]) -> list[RunRecord]:
        """The same heads, the parked ones with what `waits_of_head` reads."""
        heads = list(runs)
        parked = [place for place, head in enumerate(heads) if head.fields.get("state") == "parked"]
        for start in range(0, len(parked), PAGE):
            some = parked[start : start + PAGE]
            replies = await self._store.commands([("HGETALL", self._keys.run(heads[place].id)) for place in some])
            for place, reply in zip(some, replies, strict=True):
                more = {name: text for name, text in fields_of(reply).items() if name.startswith(("open ", "begins"))}
                heads[place] = RunRecord(heads[place].id, {**heads[place].fields, **more})
        return heads

    async def numbers(self) -> RunNumbers:
        """How many runs are in each state: exact."""
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(*(self._store.view("runs", one, NAMES) for one in shards))
        offered = {name for _, names, _ in replies for name in names}
        states, nobody, active = Counter[str](), Counter[str](), Counter[str]()
        for name, *counts in (row for _, _, rows in replies for row in rows):
            # A waiting run that somebody deletes by hand leaves its number behind.
            states.update({state: max(0, whole(count)) for state, count in zip(STATES, counts, strict=True)})
            active[name.partition("@")[0]] += counts[0] + counts[1]
            if counts[0] and name not in offered:
                nobody[name] += counts[0]
        return RunNumbers(
            {state: states[state] for state in STATES[:5]},
            nobody,
            all(complete for complete, _, _ in replies),
            {state: states[state] for state in STATES[5:]},
            offered,
            active,
        )

    async def waiting(self, names: Sequence[str]) -> tuple[Counter[str], Counter[str]]:
        """workflow[@version] -> wake-ups that wait for an agent, and those that an agent holds; exact."""
        places = [(name, self._keys.runs(name, n)) for name in names for n in range(self._keys.shards)]
        lengths = await self._store.commands([("XLEN", stream) for _, stream in places])
        pending = await self._store.commands([("XPENDING", stream, GROUP) for _, stream in places])
        queued: Counter[str] = Counter()
        running: Counter[str] = Counter()
        for (name, _), length, held in zip(places, lengths, pending, strict=True):
            count = whole((list_of(held) or [0])[0])
            queued[name] += max(0, whole(length) - count)
            running[name] += count
        return queued, running
