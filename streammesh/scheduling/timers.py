"""Due work: delayed tasks and retries wait in one sorted set per shard; any agent may fire them, each fires once."""

from __future__ import annotations

from dataclasses import dataclass

from streammesh.store.store import Store
from streammesh.wire.keys import Keys


@dataclass(frozen=True, slots=True)
class Fired:
    """How many were fired, seconds until the next one (None: nothing waits), and the other due work: '<kind> <id>'."""

    count: int
    next_in: float | None
    others: tuple[str, ...] = ()


class Timers:
    """The due work of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def fire(self, shard: int = 0, limit: int = 1000, *, ahead: float = 0.0) -> Fired:
        """Queue up to ``limit`` tasks whose time has come (``ahead``: within so many seconds, for tests); atomic.

        Due work that is neither a task nor a run's timer (schedules, votes, auctions, forwarded tasks) is named for the
        caller to act on; it comes again two seconds later unless somebody did.
        """
        count, wait, *others = await self._store.run("due_fire", [self._keys.prefix(shard)], [limit, int(ahead * 1000)])
        return Fired(int(count), int(wait) / 1000 if wait != "" else None, tuple(others))

    async def resume(self, id: str) -> None:
        """The forwarded task ``id`` is due now: its work in the first shard has ended."""
        await self._store.command("ZADD", self._keys.due(self._keys.shard_of(id)), "XX", 0, f"task:{id}")
        await self._store.command("ZREM", self._keys.due(), f"forwarded {id}")

    async def check(self, shard: int = 0) -> tuple[int, list[str]]:
        """Correct the times that a clock ahead of the server's had set too late; in scripts of bounded size.

        Returns how many were corrected, and the names of all schedules, whose times only `Schedules` can compute.
        """
        cursor, anew, schedules = "0", 0, list[str]()
        while True:
            cursor, count, *some = await self._store.run("due_correct", [self._keys.prefix(shard)], [cursor, 500])
            anew += int(count)
            schedules += some
            if cursor == "0":
                return anew, schedules

    async def waiting(self) -> int:
        """How much work waits for its time. Schedules and deadlines are no such work."""
        due = await self._store.commands(
            [("ZRANGE", self._keys.due(shard), 0, -1) for shard in range(self._keys.shards)]
        )
        return sum(not one.startswith(("schedule ", "deadline ", "end ")) for members in due for one in members)
