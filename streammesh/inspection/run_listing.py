"""Lists runs and counts them by state, with one bounded, read-only call per shard.

Counts are exact, and every paused, stuck or queued run is found. Runs in other states are searched among the most
recently started. A list is not a consistent snapshot across shards.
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
#: The fields that a list reads. Result and status are omitted because they can be large.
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
#: The maximum number of workflows that one query covers.
MAX_WORKFLOWS = 500
#: How many full run records are read per round trip.
PAGE_SIZE = 500


@dataclass(frozen=True, slots=True)
class RunsListed:
    """Run records, newest first. `complete` is false if the query may have missed matching runs."""

    runs: tuple[RunRecord, ...]
    complete: bool


@dataclass(frozen=True, slots=True)
class RunNumbers:
    """Run counts for a mesh.

    - `states`: the number of runs in each open state.
    - `nobody`: queued runs that no live agent can execute, by `workflow[@version]`.
    - `ended`: the number of runs that reached each final state since the mesh was created.
    - `complete`: false if the mesh has more workflows than were counted.
    """

    states: Mapping[str, int]
    nobody: Mapping[str, int]
    complete: bool
    ended: Mapping[str, int]
    #: Each `workflow[@version]` that a live agent has.
    offered: Collection[str] = ()
    #: Queued plus running runs per workflow, across all versions.
    active: Mapping[str, int] = field(default_factory=dict)

    @property
    def any(self) -> bool:
        return any(self.states.values())


def stream_of(head: RunRecord) -> str:
    """Return the run's `workflow[@version]`, which names its queue."""
    version = head.fields.get("version", "1")
    return head.workflow if version == "1" else f"{head.workflow}@{version}"


def offered_by(agent: AgentInfo) -> tuple[str, ...]:
    """Return each `workflow[@version]` that the agent has, such as `("digest", "digest@2")`."""
    return tuple(agent.fields.get("workflows", "").split())


class RunListing:
    """Lists and counts the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)

    async def workflows(self, agents: Iterable[AgentInfo] | None = None) -> list[str]:
        """List each `workflow[@version]` that was ever started or that one of `agents` has (default: all live)."""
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
        """Return up to `limit` runs in one of `states`, newest first.

        `workflow` may include a version. Runs must have started at or after `since` and have all `headers`. At most
        `looked_at` runs are read per shard. Raises `InvalidPayload` if `since` has no time zone.
        """
        header_pairs = sent_headers(headers)
        workflow = plain(workflow or "")
        arguments = (looked_at, check_limit(limit), MAX_WORKFLOWS, workflow, since_text(since), f" {' '.join(states)} ")
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(
                self._store.view("run_list", shard, *arguments, len(header_pairs), *header_pairs, *FIELDS)
                for shard in shards
            )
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
        """Yield all matching runs in unordered batches, for bulk actions. The filters are the same as for `runs`.

        A run started by a raw `XADD` has no record until an agent claims it. Raises `InvalidPayload`.
        """
        header_pairs, earliest = sent_headers(headers), since_text(since)

        def matches(record: Mapping[str, Any]) -> bool:
            if record.get("state") not in states or (record["started_at"] or "") < earliest:
                return False
            name, version = record["capability"], record["version"] or "1"
            known = (None, name, name if version == "1" else f"{name}@{version}")
            return workflow in known and [record[name] for name in header_pairs[::2]] == [*header_pairs[1::2]]

        names = ("state", "started_at", "capability", "version", *header_pairs[::2])
        async for page in matching(self._store, self._keys, "run", names, matches):
            yield [RunRecord(id, fields) for id, fields in page]

    async def with_status(self, runs: Iterable[RunRecord]) -> list[RunRecord]:
        """Return the records with the status that `Run.set_status` set."""
        heads = list(runs)
        statuses = await self._store.commands([("HGET", self._keys.run(head.id), "status") for head in heads])
        return [
            RunRecord(head.id, {**head.fields, "status": text}) if isinstance(text, str) else head
            for head, text in zip(heads, statuses, strict=True)
        ]

    async def with_waits(self, runs: Iterable[RunRecord]) -> list[RunRecord]:
        """Return the records with the fields that `waits_of_head` needs for parked runs."""
        heads = list(runs)
        parked = [place for place, head in enumerate(heads) if head.fields.get("state") == "parked"]
        for start in range(0, len(parked), PAGE_SIZE):
            batch = parked[start : start + PAGE_SIZE]
            replies = await self._store.commands([("HGETALL", self._keys.run(heads[place].id)) for place in batch])
            for index, reply in zip(batch, replies, strict=True):
                more = {name: text for name, text in fields_of(reply).items() if name.startswith(("open ", "begins"))}
                heads[index] = RunRecord(heads[index].id, {**heads[index].fields, **more})
        return heads

    async def numbers(self) -> RunNumbers:
        """Count the runs in each state exactly."""
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(*(self._store.view("runs", shard, MAX_WORKFLOWS) for shard in shards))
        offered = {name for _, names, _ in replies for name in names}
        states, unserved, active = Counter[str](), Counter[str](), Counter[str]()
        for name, *counts in (row for _, _, rows in replies for row in rows):
            # Deleting a waiting run's keys by hand does not update the counters.
            states.update({state: max(0, whole(count)) for state, count in zip(STATES, counts, strict=True)})
            active[name.partition("@")[0]] += counts[0] + counts[1]
            if counts[0] and name not in offered:
                unserved[name] += counts[0]
        return RunNumbers(
            {state: states[state] for state in STATES[:5]},
            unserved,
            all(complete for complete, _, _ in replies),
            {state: states[state] for state in STATES[5:]},
            offered,
            active,
        )

    async def waiting(self, names: Sequence[str]) -> tuple[Counter[str], Counter[str]]:
        """Count queued and claimed activations for each `workflow[@version]`."""
        streams = [(name, self._keys.runs(name, n)) for name in names for n in range(self._keys.shards)]
        lengths = await self._store.commands([("XLEN", stream) for _, stream in streams])
        pending = await self._store.commands([("XPENDING", stream, GROUP) for _, stream in streams])
        queued: Counter[str] = Counter()
        running: Counter[str] = Counter()
        for (name, _), length, held in zip(streams, lengths, pending, strict=True):
            count = whole((list_of(held) or [0])[0])
            queued[name] += max(0, whole(length) - count)
            running[name] += count
        return queued, running
