"""Finds runs that wait for something that no longer exists: a task, child or timer, or the run's own wake-up.

No script causes this; people who delete keys do, and servers that lose data. The sweep checks some runs each time, and
all of them in turn, and ends the wait: the step fails with a text that says why, and the workflow decides.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: About how many keys one check reads, and about how many open commands it asks about.
LOOKED, ASKED = 500, 2000
#: Seconds between two checks of a shard, by any agent.
INTERVAL = 1.0
#: The most runs and open commands that `LostWaits.lost` checks.
BOUND = 2000
#: The most runs and workflows that `LostWaits.parked` looks at.
LISTED = 1000


class LostWaits:
    """Checks the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def mend(self, shard: int, live: Sequence[str], interval: float = INTERVAL) -> list[tuple[str, str]]:
        """Check the next runs of a shard and end each wait for a lost thing: returns (run, lost thing) pairs. One
        bounded script.

        ``live`` are the live agents: a run that one of them holds needs no wake-up.
        """
        flat = await self._store.run(
            "run_audit", [self._keys.prefix(shard)], [LOOKED, int(interval * 1000), ASKED, *live]
        )
        return list(zip(flat[::2], flat[1::2], strict=True))

    async def parked(self, limit: int = 500) -> list[RunRecord]:
        """Up to ``limit`` parked runs of each shard, those that were started last, with all their fields."""
        ids: list[str] = []
        for shard in range(self._keys.shards):
            asked = (LISTED, limit, LISTED, "", "", " parked ", 0, "state", "started_at", "capability", "version")
            _, rows = await self._store.view("run_list", self._keys.prefix(shard), *asked)
            ids += [str(row[0]) for row in rows]
        heads = await self._store.commands([("HGETALL", self._keys.run(id)) for id in ids])
        return [RunRecord(id, fields_of(flat)) for id, flat in zip(ids, heads, strict=True) if list_of(flat)]

    def idle(self, heads: Sequence[RunRecord]) -> Mapping[str, str]:
        """The parked runs that wait for something that can never come: run -> file and line."""
        found = {head.id: head.fields.get("waits", "") for head in heads if head.state == "parked"}
        return {run: codec.decode(said) for run, said in found.items() if said.startswith('"')}

    async def lost(self, heads: Sequence[RunRecord]) -> Mapping[str, list[str]]:
        """The lost things that each parked run still waits for, in words: run -> list of them. Changes nothing."""
        asked: list[tuple[str, str]] = []
        commands: list[tuple[str, ...]] = []
        for head in heads:
            due = self._keys.due(self._keys.shard_of(head.id))
            for path, target in head.open.items() if head.state == "parked" else ():
                kind, _, rest = target.partition(" ")
                name = rest.partition(" ")[0]
                match kind:
                    case "timer":
                        asked.append((head.id, f"timer {path}"))
                        commands.append(("ZSCORE", due, f"run {head.id} {path}"))
                    case "task":
                        asked.append((head.id, f"task {name}"))
                        commands.append(("EXISTS", self._keys.task(name)))
                    case "child":
                        asked.append((head.id, f"run {name}"))
                        commands.append(("EXISTS", self._keys.run(name)))
                    case "vote" | "auction":
                        asked.append((head.id, f"{kind} {name}"))
                        at = self._keys.vote(name) if kind == "vote" else self._keys.auction(name)
                        commands.append(("EXISTS", at))
            if len(commands) > BOUND:
                break
        found: dict[str, list[str]] = {}
        for (run, what), reply in zip(asked, await self._store.commands(commands), strict=True):
            if reply is None or reply == 0:
                found.setdefault(run, []).append(what)
        return found
