"""How many tasks began and ended, and how long they took: since the mesh began, and in the last day."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.task_statistics import ENDS
from streammesh.wire.times import iso

#: Stands for all capabilities together.
ALL = "*"
#: Seconds from one number of a chart to the next.
SLOT = 300
#: So many make a day.
SLOTS = 288


@dataclass(frozen=True, slots=True)
class Slot:
    """The tasks of five minutes, from ``at`` on (ms): how many succeeded, and how many ended in another way. ``waited``
    and ``ran`` are the means of their times in seconds; None without a task."""

    at: int
    succeeded: int
    others: int
    waited: float | None
    ran: float | None


class TaskStatistics:
    """Reads the statistics of one mesh. They are as old as the last heartbeat of each agent; of one that was killed,
    its last seconds are missing."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def totals(self, capabilities: Iterable[str]) -> dict[str, Mapping[str, int]]:
        """Capability -> the numbers that `streammesh.wire.task_statistics` names, since the mesh began."""
        asked = [(name, shard) for name in capabilities for shard in range(self._keys.shards)]
        replies = await self._store.commands([("HGETALL", self._keys.totals(*one)) for one in asked])
        found: dict[str, Counter[str]] = {name: Counter() for name, _ in asked}
        for (name, _), reply in zip(asked, replies, strict=True):
            found[name].update({count: whole(said) for count, said in fields_of(reply).items()})
        return dict(found)

    async def day(self, now_ms: float, capability: str = ALL) -> list[Slot]:
        """The last 24 hours of a capability, oldest first."""
        first = int(now_ms) // (SLOT * 1000) - SLOTS + 1
        hours = [iso(now_ms - 3_600_000 * ago)[:13] for ago in range(24, -1, -1)]
        news: dict[int, Counter[str]] = {first + n: Counter() for n in range(SLOTS)}
        for shard in range(self._keys.shards):
            *kept, totals = await self._store.commands(
                [
                    *(("HGETALL", self._keys.hour(capability, hour, shard)) for hour in hours),
                    ("HGETALL", self._keys.totals(capability, shard)),
                ]
            )
            known = [
                (slot, _counts(said))
                for hour, reply in zip(hours, kept, strict=True)
                for minute, said in fields_of(reply).items()
                if (slot := _slot(hour, minute)) is not None
            ]
            known.sort(key=lambda one: one[0])
            known.append((0, {name: whole(count) for name, count in fields_of(totals).items()}))
            for (slot, before), (_, after) in pairwise(known):
                if slot in news:
                    # Numbers fall where the server has lost data.
                    news[slot].update({name: max(0, after.get(name, 0) - count) for name, count in before.items()})
        return [_summed(slot, counts) for slot, counts in news.items()]


def _slot(hour: str, minute: str) -> int | None:
    """The number of the five minutes that begin there."""
    try:
        return int(datetime.fromisoformat(f"{hour}:{minute}:00Z").timestamp()) // SLOT
    except ValueError:
        return None


def _counts(said: str) -> dict[str, int]:
    try:
        return {name: whole(count) for name, count in codec.decode_object(said).items()}
    except PayloadError:
        return {}


def _summed(slot: int, counts: Mapping[str, int]) -> Slot:
    ended = sum(counts.get(name, 0) for name in ENDS)
    began, succeeded = counts.get("started", 0), counts.get("succeeded", 0)
    ran = ended + counts.get("retried", 0)
    return Slot(
        slot * SLOT * 1000,
        succeeded,
        ended - succeeded,
        counts.get("wait_ms", 0) / began / 1000 if began else None,
        counts.get("run_ms", 0) / ran / 1000 if ran else None,
    )
