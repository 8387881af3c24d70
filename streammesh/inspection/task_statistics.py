"""Reads task counts and durations, as lifetime totals and for the last 24 hours."""

from __future__ import annotations

import math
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

#: The capability name under which the sum of all capabilities is stored.
ALL = "*"
#: The length of one chart interval in seconds. Fine intervals are kept for the last hour only.
SLOT = 300
FINE_SLOT = 30


@dataclass(frozen=True, slots=True)
class Slot:
    """Statistics for the interval that starts at `at` (Unix time in ms).

    `others` counts tasks that ended without succeeding. `waited` and `ran` are means in seconds, or None without tasks.
    """

    at: int
    succeeded: int
    others: int
    waited: float | None
    ran: float | None


class TaskStatistics:
    """Reads a mesh's statistics. Agents report them with each heartbeat, so a killed agent's last seconds are lost."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def totals(self, capabilities: Iterable[str]) -> dict[str, Mapping[str, int]]:
        """Return each capability's lifetime counters, which `streammesh.wire.task_statistics` defines."""
        targets = [(name, shard) for name in capabilities for shard in range(self._keys.shards)]
        replies = await self._store.commands([("HGETALL", self._keys.totals(*target)) for target in targets])
        found: dict[str, Counter[str]] = {name: Counter() for name, _ in targets}
        for (name, _), reply in zip(targets, replies, strict=True):
            found[name].update({count: whole(value) for count, value in fields_of(reply).items()})
        return dict(found)

    async def history(self, now_ms: float, capability: str, interval: int, count: int) -> list[Slot]:
        """Return the last `count` intervals, oldest first. `interval` is `SLOT` or `FINE_SLOT`."""
        first = int(now_ms) // (interval * 1000) - count + 1
        hours = [iso(now_ms - 3_600_000 * ago)[:13] for ago in range(math.ceil(interval * count / 3600), -1, -1)]
        # Older releases wrote only the five-minute snapshots, so a fine chart reads those too.
        hashes = [(hour, suffix) for hour in hours for suffix in (("",) if interval == SLOT else ("", ":fine"))]
        deltas: dict[int, Counter[str]] = {first + n: Counter() for n in range(count)}
        for shard in range(self._keys.shards):
            *snapshots, totals = await self._store.commands(
                [
                    *(("HGETALL", self._keys.hour(capability, hour + suffix, shard)) for hour, suffix in hashes),
                    ("HGETALL", self._keys.totals(capability, shard)),
                ]
            )
            known = [
                (at // interval, _counts(value))
                for (hour, _), reply in zip(hashes, snapshots, strict=True)
                for minute, value in fields_of(reply).items()
                if (at := _seconds(hour, minute)) is not None
            ]
            known.sort(key=lambda snapshot: snapshot[0])
            known.append((0, {name: whole(total) for name, total in fields_of(totals).items()}))
            for (slot, before), (_, after) in pairwise(known):
                if slot in deltas:
                    # Counters decrease if Redis loses data.
                    deltas[slot].update({name: max(0, after.get(name, 0) - total) for name, total in before.items()})
        return [_summed(slot * interval * 1000, counts) for slot, counts in deltas.items()]


def _seconds(hour: str, minute: str) -> int | None:
    """Return the Unix time of a snapshot, whose field is `MM` or `MM:SS`, or None if it is invalid."""
    try:
        return int(datetime.fromisoformat(f"{hour}:{minute}Z").timestamp())
    except ValueError:
        return None


def _counts(value: str) -> dict[str, int]:
    try:
        return {name: whole(count) for name, count in codec.decode_object(value).items()}
    except PayloadError:
        return {}


def _summed(at: int, counts: Mapping[str, int]) -> Slot:
    ended = sum(counts.get(name, 0) for name in ENDS)
    started, succeeded = counts.get("started", 0), counts.get("succeeded", 0)
    ran = ended + counts.get("retried", 0)
    return Slot(
        at,
        succeeded,
        ended - succeeded,
        counts.get("wait_ms", 0) / started / 1000 if started else None,
        counts.get("run_ms", 0) / ran / 1000 if ran else None,
    )
