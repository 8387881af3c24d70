"""A movable clock for tests, with which a 30-day sleep takes milliseconds.

Taking the clock sets a flag in `{mesh}:meta`. Processes that open the mesh afterwards add the offset in `{mesh}:clock`
to the Redis time. A mesh without the flag never reads that key.
"""

from __future__ import annotations

import asyncio
import math
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from streammesh.registry.agent_info import queues_of
from streammesh.tasks.proxies import Proxies
from streammesh.text.printable import logger
from streammesh.wire.times import iso_now

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


_log = logger("streammesh.testing")
FIRE_BATCH_SIZE = 1000
#: The number of due times at which one call of `MeshClock.advance` may stop.
MAX_ADVANCE_STEPS = 1000


class MeshClock:
    """Moves the time of one mesh forward. Create it with `take` before any agent opens the mesh.

    The clock affects workflow timers, delayed tasks, retries, deadlines, schedules and `Run.now`.

    It does not affect leases, the retention of finished tasks and runs, the `timeout=` of handlers and waiting calls,
    or `datetime.now()`. These follow the real time of Redis or the process.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._offset_ms = 0

    @classmethod
    async def take(cls, mesh: Mesh) -> MeshClock:
        """Take control of an open mesh's clock. This cannot be undone, so use it only on a test mesh."""
        clock = cls(mesh)
        mesh.store.movable = True
        clock._offset_ms = int(await mesh.store.command("GET", mesh.keys.clock()) or 0)
        await clock._move(0)
        return clock

    async def now(self) -> datetime:
        """Return the current time of the mesh."""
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
        """Advance the clock from one due time to the next, and return the final time.

        Agents finish their work at each due time, so events happen in order and a daily schedule starts one run per
        day. If agents are still busy after ``patience`` seconds, for example because a handler waits for your test, the
        clock advances anyway. With no live agents, this is the same as `jump`.

        Raises `RuntimeError` after 1,000 due times, which a schedule that fires every second quickly reaches.
        """
        target = await self._move(0) + _ms(by + timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds))
        steps = 0
        while await self._mesh.agents():
            await self._wait_until_idle(patience)
            due, timer = await self._next_due()
            if due > target:
                break
            if steps == MAX_ADVANCE_STEPS:
                raise RuntimeError(
                    f"too many timers fire in this period: advance() reached its limit of {MAX_ADVANCE_STEPS:,} clock "
                    f"moves with {timedelta(milliseconds=target - due)} still to advance. The next timer is "
                    f"{timer!r}. Use jump() to skip most of the period, then call advance() for the rest"
                )
            steps += 1
            await self._move(max(0, int(due) - await self._move(0)))
            await self._fire(patience)
        await self._move(max(0, target - await self._move(0)))
        await self._notify_agents()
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
        """Move the clock in one step, as if all agents had been offline. Notify the agents and return the new time."""
        await self._move(_ms(by + timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)))
        await self._notify_agents()
        return await self.now()

    async def _move(self, by: int) -> int:
        """Add ``by`` ms and return the time in ms. The script takes the total offset, so retrying it is safe."""
        self._offset_ms += by
        keys, now = self._mesh.keys, 0
        for shard in reversed(range(keys.shards)):
            now = int(await self._mesh.store.run("clock_move", [keys.prefix(shard)], [self._offset_ms]))
        return now

    async def _notify_agents(self) -> None:
        """Notify agents in every process that the clock has moved."""
        await self._mesh.store.command(
            "XADD", self._mesh.keys.control, "MAXLEN", "~", 1000, "*", "type", "clock", "at", iso_now()
        )

    async def _next_due(self) -> tuple[float, str]:
        """Return the time in ms and the name of the next timer. The time is infinite if there is none."""
        keys = self._mesh.keys
        heads = await self._mesh.store.commands(
            [("ZRANGE", keys.due(shard), 0, 0, "WITHSCORES") for shard in range(keys.shards)]
        )
        return min(((int(float(head[1])), str(head[0])) for head in heads if head), default=(math.inf, ""))

    async def _fire(self, timeout: float) -> None:
        """Fire every timer that is due, directly if possible and otherwise through the agents."""
        mesh = self._mesh
        for shard in range(mesh.keys.shards):
            count, for_agents = FIRE_BATCH_SIZE, list[str]()
            while count == FIRE_BATCH_SIZE:
                fired = await mesh.timers.fire(shard, FIRE_BATCH_SIZE)
                count = fired.count
                for member in fired.others:
                    kind, _, id = member.partition(" ")
                    if kind == "schedule":
                        await mesh.schedules.fire(id)
                    elif kind == "proxy":
                        await Proxies(mesh.store, mesh.keys).check(id)
                    else:
                        for_agents.append(member)
            if for_agents:
                # `timers.fire` postponed these by two seconds to guard against agent crashes. Make them due again.
                due, now = mesh.keys.due(shard), await self._move(0)
                await mesh.store.commands([("ZADD", due, "XX", now, member) for member in for_agents])
                await self._notify_agents()
                await self._wait_until_fired(due, for_agents, now, timeout)

    async def _wait_until_fired(self, due: str, members: list[str], score: int, timeout: float) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        while asyncio.get_running_loop().time() < deadline:
            scores = await self._mesh.store.commands([("ZSCORE", due, member) for member in members])
            if all(current is None or int(float(current)) > score for current in scores):
                return
            await asyncio.sleep(0.005)

    async def _wait_until_idle(self, timeout: float) -> None:
        """Wait until the live agents have no queued or running work."""
        deadline = asyncio.get_running_loop().time() + timeout
        idle_checks, busy = 0, list[str]()
        # Require two idle checks, because an entry can move between streams while they are being read.
        while idle_checks < 2 and asyncio.get_running_loop().time() < deadline:
            busy = await self._busy_streams()
            idle_checks = 0 if busy else idle_checks + 1
            if busy:
                await asyncio.sleep(0.002)
        if idle_checks < 2:
            message = "advancing the clock after %g s although agents are still busy (%s); raise patience= to wait"
            _log.warning(message, timeout, ", ".join(busy) or "the work has just finished")

    async def _busy_streams(self) -> list[str]:
        """Return the outboxes and streams that hold queued or running work."""
        # Work moves from an outbox to a stream, so look in that order.
        outside = [await backlog() for backlog in [*self._mesh.testing_hooks.outside_backlogs]]
        keys = self._mesh.keys
        streams: set[str] = set()
        for agent in await self._mesh.agents():
            for shard in range(keys.shards):
                streams.add(keys.inbox(agent.id, shard))
                streams.update(keys.runs(name, shard) for name in agent.fields.get("workflows", "").split())
                streams.update(
                    keys.tasks(name, lane, shard) for name in queues_of(agent) for lane in ("high", "normal", "low")
                )
        listed = sorted(streams)
        lengths = await self._mesh.store.commands([("XLEN", stream) for stream in listed])
        found = zip(listed, lengths, strict=True)
        return [*filter(None, outside), *(stream for stream, length in found if isinstance(length, int) and length > 0)]


def _ms(by: timedelta) -> int:
    if by < timedelta(0):
        raise ValueError(
            f"cannot move the test clock by {by.total_seconds():g} seconds, because it moves forward only; pass a "
            "positive duration"
        )
    return round(by.total_seconds() * 1000)
