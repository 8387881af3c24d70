"""The archive's state in Redis: the runs that wait or are set aside, and the workflows that opt out."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping
from functools import cache, partial
from itertools import chain
from typing import Any, NamedTuple

from streammesh.store.batcher import Batch
from streammesh.store.lenient_replies import list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: An agent that has the storage looks for finished runs every few seconds.
UNATTENDED_AFTER_MS = 60_000
#: How often agents repeat an opt-out, and for how long it prevails over agents that declare the workflow without it.
OPT_OUT_INTERVAL_S, OPT_OUT_GRACE_S = 60.0, 300.0


class Backlog(NamedTuple):
    """The finished runs that are not archived yet. ``waiting`` and ``oldest_s`` omit the runs that are set aside."""

    waiting: int
    oldest_s: float
    set_aside: int


class ArchiveQueue:
    """Reads and updates the archive queues of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._releases = cache(lambda shard: Batch(partial(self._release_all, shard)))

    async def act(self, shard: int, action: str, *args: Any) -> list[str]:
        """Perform an action of `archive_act.lua`."""
        reply: list[str] = await self._store.run("archive_act", [self._keys.prefix(shard)], [action, *args])
        return reply

    async def release(self, shard: int, member: str, version: str, key: str = "", hold: float = 0.0) -> str:
        """Remove a member from the queue, or defer it for ``hold`` seconds. See `archive_release.lua`."""
        reply: str = await self._releases(shard).put((member, version, key, int(hold * 1000)))
        return reply

    async def _release_all(self, shard: int, runs: list[tuple[Any, ...]]) -> Any:
        return await self._store.run("archive_release", [self._keys.prefix(shard)], [*chain(*runs)])

    async def backlog(self, now_ms: float) -> Backlog:
        """Count the runs in all shards. ``now_ms`` is the time by the Redis clock."""
        waiting, set_aside, oldest = 0, 0, now_ms
        for shard in range(self._keys.shards):
            queue = self._keys.archive_queue(shard)
            count, aside, *firsts = await self._store.commands(
                [
                    ("ZCOUNT", queue, 0, "+inf"),
                    ("ZCOUNT", queue, "-inf", "(0"),
                    ("ZRANGE", queue, 0, "+inf", "BYSCORE", "LIMIT", 0, 1, "WITHSCORES"),
                    ("ZRANGE", self._keys.archive_taken(shard), 0, 0, "WITHSCORES"),
                ]
            )
            waiting, set_aside = waiting + whole(count), set_aside + whole(aside)
            if whole(count):
                oldest = min([oldest, *(number(first[1]) for first in map(list_of, firsts) if first)])
        return Backlog(waiting, (now_ms - oldest) / 1000, set_aside)

    async def id_of(self, member: str) -> str:
        """Return the ID of the run that a queue member stands for."""
        if not member.startswith("replaced "):
            return member
        return str(await self._store.look("HGET", self._keys.large(member.removeprefix("replaced ")), "id") or member)

    async def retry(self) -> list[str]:
        """Give each run that is set aside another attempt. Return the IDs of these runs."""
        members = [member for shard in range(self._keys.shards) for member in await self.act(shard, "retry")]
        return [await self.id_of(member) for member in members]

    async def search_lost_runs(self) -> None:
        """Make the agents check that the storage has every archived run that Redis has."""
        for shard in range(self._keys.shards):
            await self.act(shard, "search")

    async def turn_off(self) -> int:
        """Let runs expire without being archived. Return how many were waiting."""
        count, keys = 0, self._keys
        for shard in range(keys.shards):
            await self._store.command("DEL", keys.archive_state(shard), keys.archive_taken(shard))
            while members := await self._store.command("ZRANGE", keys.archive_queue(shard), 0, 15):
                count += (await asyncio.gather(*(self.release(shard, member, "off") for member in members))).count("ok")
        return count


class OptOuts:
    """Tells the mesh which of an agent's workflows have ``archive=False``, because a client can end a run too.

    In a rolling deployment, agents disagree. An opt-out therefore ends only when no agent has repeated it for a while.
    """

    def __init__(self, queue: ArchiveQueue, shards: int) -> None:
        self._queue = queue
        self._pairs: list[str] = []
        #: For each shard, the monotonic time of the next declaration.
        self._due = [math.inf] * shards

    async def declare(self, archived: Mapping[str, bool]) -> None:
        """Declare for each versioned workflow name whether its runs are archived."""
        self._pairs = [item for name, on in archived.items() for item in (name, "" if on else "1")]
        if archived:
            for shard in range(len(self._due)):
                await self.repeat(shard)

    def due(self) -> list[int]:
        """Return the shards for which `repeat` must be called."""
        return [shard for shard, at in enumerate(self._due) if at <= time.monotonic()]

    async def repeat(self, shard: int) -> None:
        """Declare the workflows in one shard."""
        excluded = await self._queue.act(shard, "exclude", int(OPT_OUT_GRACE_S * 1000), *self._pairs)
        self._due[shard] = time.monotonic() + OPT_OUT_INTERVAL_S if excluded else math.inf
