"""Finds runs that wait for a task, child, timer or wake-up that no longer exists.

Only deleted keys and data loss cause this. Each maintenance sweep checks the next batch of runs and fails such steps
with an explanation, which the workflow can handle.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The approximate number of keys and open commands that one check reads.
KEYS_PER_CHECK, COMMANDS_PER_CHECK = 500, 2000
#: Seconds between two checks of a shard, by any agent.
CHECK_INTERVAL_S = 1.0
#: The limit on the runs and open commands that `LostWaits.lost` checks.
MAX_CHECKED = 2000
#: The limit on the open runs that `LostWaits.parked` scans.
MAX_LISTED = 1000


class LostWaits:
    """Checks the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def repair(
        self, shard: int, live: Sequence[str], interval: float = CHECK_INTERVAL_S
    ) -> list[tuple[str, str]]:
        """Check a shard's next batch of runs, end their lost waits, and return (run, lost target) pairs.

        ``live`` lists the live agents. A run that one of them holds needs no wake-up. A pair without a run names
        a role's task that has been queued for a while.
        """
        flat = await self._store.run(
            "run_audit", [self._keys.prefix(shard)], [KEYS_PER_CHECK, int(interval * 1000), COMMANDS_PER_CHECK, *live]
        )
        return list(zip(flat[::2], flat[1::2], strict=True))

    async def parked(self, limit: int = 500) -> list[RunRecord]:
        """Return the records of up to ``limit`` of the newest parked runs in each shard."""
        ids: list[str] = []
        for shard in range(self._keys.shards):
            # The search ends early in a large backlog of queued runs.
            query = (MAX_LISTED, limit, "~", "", "", "", " parked ", "", "", "", "", 0)
            fields = ("state", "started_at", "capability", "version", "entry")
            _, rows, _, unindexed = await self._store.view("run_search", self._keys.prefix(shard), *query, *fields)
            ids += list(dict.fromkeys(str(row[0]) for row in (*rows, *unindexed)))[:limit]
        heads = await self._store.commands([("HGETALL", self._keys.run(id)) for id in ids])
        return [RunRecord(id, fields_of(flat)) for id, flat in zip(ids, heads, strict=True) if list_of(flat)]

    def idle(self, heads: Sequence[RunRecord]) -> Mapping[str, str]:
        """Return the file and line, by run ID, of each parked run whose wait can never end."""
        found = {head.id: head.fields.get("waits", "") for head in heads if head.state == "parked"}
        return {run: codec.decode(waits) for run, waits in found.items() if waits.startswith('"')}

    async def lost(self, heads: Sequence[RunRecord]) -> Mapping[str, list[str]]:
        """Describe the lost targets that each parked run waits for, by run ID, without changing anything."""
        targets: list[tuple[str, str]] = []
        commands: list[tuple[str, ...]] = []
        for head in heads:
            due = self._keys.due(self._keys.shard_of(head.id))
            for path, target in head.open.items() if head.state == "parked" else ():
                kind, _, rest = target.partition(" ")
                name = rest.partition(" ")[0]
                match kind:
                    case "timer":
                        targets.append((head.id, f"timer {path}"))
                        commands.append(("ZSCORE", due, f"run {head.id} {path}"))
                    case "task":
                        targets.append((head.id, f"task {name}"))
                        commands.append(("EXISTS", self._keys.task(name)))
                    case "child":
                        targets.append((head.id, f"run {name}"))
                        commands.append(("EXISTS", self._keys.run(name)))
                    case "vote" | "auction":
                        targets.append((head.id, f"{kind} {name}"))
                        key = self._keys.vote(name) if kind == "vote" else self._keys.auction(name)
                        commands.append(("EXISTS", key))
            if len(commands) > MAX_CHECKED:
                break
        found: dict[str, list[str]] = {}
        for (run, what), reply in zip(targets, await self._store.commands(commands), strict=True):
            if reply is None or reply == 0:
                found.setdefault(run, []).append(what)
        return found
