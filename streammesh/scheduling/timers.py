"""Timers for delayed tasks, retries and other due work. Each shard has one sorted set, and each timer fires once."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from streammesh.errors import ServerFull
from streammesh.store.headroom import Pressure
from streammesh.store.lenient_replies import fields_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The shortest pause between two calls while the headroom is short, because they may only postpone tasks.
PAUSE_WHEN_FULL_MS = 50


@dataclass(frozen=True, slots=True)
class Fired:
    """The result of `Timers.fire`.

    ``next_in`` is the seconds until the next timer, or None. ``others`` lists other due work as '<kind> <id>'.
    """

    count: int
    next_in: float | None
    others: tuple[str, ...] = ()


class Timers:
    """Fires and repairs the timers of a mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def fire(self, shard: int = 0, limit: int = 1000, *, ahead: float = 0.0, of_runs: bool = True) -> Fired:
        """Atomically enqueue up to ``limit`` due tasks. Tests pass ``ahead`` to fire that many seconds early.

        Without ``of_runs``, workflow timers do not fire early.

        Due schedules, votes, auctions and forwarded tasks are returned for the caller to handle. If the caller does not
        handle them, they are returned again after two seconds.
        """
        prefix, args = self._keys.prefix(shard), [limit, int(ahead * 1000), "" if of_runs else "run"]
        try:
            count, wait, *others = await self._store.run("due_fire", [prefix], args)
        except ServerFull:
            usage = await self._store.headroom(prefix).measure()
            room = usage.room_for_due_tasks
            count, wait, *others = await self._store.run("due_fire", [prefix], [*args, room], when_full="write")
            wait = wait if wait == "" or usage.pressure == Pressure.LOW else max(int(wait), PAUSE_WHEN_FULL_MS)
        return Fired(int(count), int(wait) / 1000 if wait != "" else None, tuple(others))

    async def lagging_outboxes(self, shard: int, now: float) -> dict[str, int]:
        """Return the outboxes that timers wait for, each with the epoch ms after which they do.

        This mirrors lua/lib/outbox_watermarks.lua.
        """
        lagging = {}
        for name, stored in fields_of(await self._store.look("HGETALL", self._keys.outbox_watermarks(shard))).items():
            time, stale_ms, left_ms, *_ = map(whole, stored.split())
            if left_ms and now > time + stale_ms:
                lagging[name] = time
        return lagging

    async def any_overdue(self, workflows: Container[str], now: float) -> bool:
        """Return whether a run of these workflows has a timer that was due by the epoch ms ``now``."""
        for shard in range(self._keys.shards):
            members = await self._store.look("ZRANGE", self._keys.due(shard), "-inf", now, "BYSCORE", "LIMIT", 0, 1000)
            runs = {member.split()[1] for member in members or () if member.startswith("run ")}
            names = await self._store.commands([("HGET", self._keys.run(run), "capability") for run in runs])
            if any(name in workflows for name in names):
                return True
        return False

    async def resume(self, id: str) -> None:
        """Make the forwarded task ``id`` due now, because its work in the first shard has finished."""
        await self._store.command("ZADD", self._keys.due(self._keys.shard_of(id)), "XX", 0, f"task:{id}")
        await self._store.command("ZREM", self._keys.due(), f"forwarded {id}")

    async def check(self, shard: int = 0) -> tuple[int, list[str]]:
        """Correct timers that were set too late while the clock was ahead, in script calls of bounded size.

        Returns the number of corrected timers and the names of all schedules, which `Schedules.check` must recompute.
        """
        cursor, corrected, schedules = "0", 0, list[str]()
        while True:
            cursor, count, *names = await self._store.run("due_correct", [self._keys.prefix(shard)], [cursor, 500])
            corrected += int(count)
            schedules += names
            if cursor == "0":
                return corrected, schedules

    async def waiting(self, *, of_runs: bool = True) -> int:
        """Return the number of pending timers, without schedules and deadlines. ``of_runs`` is as in `fire`."""
        due = await self._store.commands(
            [("ZRANGE", self._keys.due(shard), 0, -1) for shard in range(self._keys.shards)]
        )
        ignored = ("schedule ", "deadline ", "end ", "wait ", *(() if of_runs else ("run ",)))
        return sum(not member.startswith(ignored) for members in due for member in members)
