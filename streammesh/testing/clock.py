"""The clock of a mesh under test, which can be moved: a sleep of 30 days is tested in milliseconds.

The clock of such a mesh is marked in `{mesh}:meta`. Any process that opens the mesh from then on reads its time from
the server's clock, plus the offset in `{mesh}:clock`. No other mesh ever reads that key.
"""

from __future__ import annotations

import asyncio
import math
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from streammesh.wire.printable import logger
from streammesh.wire.times import iso_now

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


_log = logger("streammesh.testing")
#: How many due times are fired in one step.
BATCH = 1000
#: How many due times one `MeshClock.advance` stops at.
STOPS = 1000


class MeshClock:
    """Moves the time of one mesh, forward only. Make it with `take`, before agents open the mesh.

    These times move: timers of runs, delayed tasks, retries, deadlines, schedules, and `Run.now`. These do not, because
    they belong to the server or the process: leases, how long finished tasks and runs are kept, `timeout=` of handlers
    and of calls that wait, and `datetime.now()`.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._ahead = 0

    @classmethod
    async def take(cls, mesh: Mesh) -> MeshClock:
        """Take the clock of an open mesh, which must be one for tests: it cannot be given back."""
        clock = cls(mesh)
        mesh.store.movable = True
        clock._ahead = int(await mesh.store.command("GET", mesh.keys.clock()) or 0)
        await clock._move(0)
        return clock

    async def now(self) -> datetime:
        """The time of the mesh."""
        return datetime.fromtimestamp(await self._move(0) / 1000, UTC)

    async def advance(
        self,
        by: timedelta = timedelta(0),
        /,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        patience: float = 5.0,
    ) -> datetime:
        """Let time pass, from one due time to the next, and let the agents finish the work that each starts; returns
        the time then.

        So everything happens in its order and in time: a schedule of every day starts a run a day. Where agents do not
        finish within ``patience`` seconds (a handler waits for your test), time passes without them. Where no agent is
        alive nobody starts anything, and it is a `jump`. Raises RuntimeError after 1,000 due times, such as those of a
        schedule of every second.
        """
        target = await self._move(0) + _ms(by + timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds))
        stops = 0
        while await self._mesh.agents():
            await self._settled(patience)
            due, what = await self._due()
            if due > target:
                break
            if stops == STOPS:
                raise RuntimeError(
                    f"something was due {STOPS:,} times, at last {what!r}, and {timedelta(milliseconds=target - due)} "
                    "are left to advance: jump(…) moves the clock over them, then advance(…) goes the rest"
                )
            stops += 1
            await self._move(max(0, int(due) - await self._move(0)))
            await self._fire(patience)
        await self._move(max(0, target - await self._move(0)))
        await self._nudge()
        return await self.now()

    async def jump(
        self,
        by: timedelta = timedelta(0),
        /,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
    ) -> datetime:
        """Move the clock at once, as if no agent had been there meanwhile; returns the time then. Agents notice it."""
        await self._move(_ms(by + timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)))
        await self._nudge()
        return await self.now()

    async def _move(self, by: int) -> int:
        """ms now, by the moved clock. A call that is repeated after a lost reply does not move the clock a second
        time."""
        self._ahead += by
        keys, now = self._mesh.keys, 0
        for shard in reversed(range(keys.shards)):
            now = int(await self._mesh.store.run("clock_move", [keys.prefix(shard)], [self._ahead]))
        return now

    async def _nudge(self) -> None:
        """Notify agents in every process that the clock has moved."""
        await self._mesh.store.command(
            "XADD", self._mesh.keys.control, "MAXLEN", "~", 1000, "*", "type", "clock", "at", iso_now()
        )

    async def _due(self) -> tuple[float, str]:
        """The next due time, in ms, and of what it is; infinity where nothing is due."""
        keys = self._mesh.keys
        heads = await self._mesh.store.commands(
            [("ZRANGE", keys.due(shard), 0, 0, "WITHSCORES") for shard in range(keys.shards)]
        )
        return min(((int(float(head[1])), str(head[0])) for head in heads if head), default=(math.inf, ""))

    async def _fire(self, patience: float) -> None:
        """Fire everything that is due now: here if it needs no agent, else by the agents."""
        mesh = self._mesh
        for shard in range(mesh.keys.shards):
            count, rest = BATCH, list[str]()
            while count == BATCH:
                fired = await mesh.timers.fire(shard, BATCH)
                count = fired.count
                for member in fired.others:
                    kind, _, id = member.partition(" ")
                    if kind == "schedule":
                        await mesh.schedules.fire(id)
                    else:
                        rest.append(member)
            if rest:
                # Firing delayed them by two seconds, in case an agent dies on them.
                due, now = mesh.keys.due(shard), await self._move(0)
                await mesh.store.commands([("ZADD", due, "XX", now, member) for member in rest])
                await self._nudge()
                await self._gone(due, rest, now, patience)

    async def _gone(self, due: str, members: list[str], score: int, patience: float) -> None:
        end = asyncio.get_running_loop().time() + patience
        while asyncio.get_running_loop().time() < end:
            scores = await self._mesh.store.commands([("ZSCORE", due, member) for member in members])
            if all(one is None or int(float(one)) > score for one in scores):
                return
            await asyncio.sleep(0.005)

    async def _settled(self, patience: float) -> None:
        """Wait until no work that the live agents offer waits or runs."""
        end = asyncio.get_running_loop().time() + patience
        calm, busy = 0, list[str]()
        # Twice: streams are read one after the other, and an entry may have moved from one to another meanwhile.
        while calm < 2 and asyncio.get_running_loop().time() < end:
            busy = await self._busy()
            calm = 0 if busy else calm + 1
            if busy:
                await asyncio.sleep(0.002)
        if calm < 2:
            said = "the clock goes on after %g s, though agents are still at work (%s); patience= lets it wait longer"
            _log.warning(said, patience, ", ".join(busy) or "it has just ended")

    async def _busy(self) -> list[str]:
        """The streams in which work waits or runs."""
        keys = self._mesh.keys
        streams: set[str] = set()
        for agent in await self._mesh.agents():
            for shard in range(keys.shards):
                streams.add(keys.inbox(agent.id, shard))
                streams.update(keys.runs(name, shard) for name in agent.fields.get("workflows", "").split())
                streams.update(
                    keys.tasks(name, lane, shard) for name in agent.capabilities for lane in ("high", "normal", "low")
                )
        listed = sorted(streams)
        lengths = await self._mesh.store.commands([("XLEN", stream) for stream in listed])
        found = zip(listed, lengths, strict=True)
        return [stream for stream, length in found if isinstance(length, int) and length > 0]


def _ms(by: timedelta) -> int:
    if by < timedelta(0):
        raise ValueError(f"the clock of a mesh goes forward only, and {by} is backward")
    return round(by.total_seconds() * 1000)
