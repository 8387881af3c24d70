"""The work that every agent does for the mesh besides its own: it sweeps after dead agents, and fires due timers.

None of the agents is special: all of them do this, in turns, and each action is one script that any number may repeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.upkeep_counters import Counters
from streammesh.agent.liveness.sweep import Sweep
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError
from streammesh.registry.peer_suspicion import SelfHealth
from streammesh.runs.lost_waits import LostWaits
from streammesh.runtime.protected_tasks import unlisted
from streammesh.store.reply_listener import ended
from streammesh.wire.error_text import error_text, exc_info

#: Seconds between two checks of an agent for runs that wait for lost things.
AUDIT = 2.0
#: How long, in seconds, work on one shard may delay that on the others: its server may be away.
AWAY = 0.25
#: An agent is busy where a round trip takes longer than so many seconds.
BUSY = 0.005

_log = logging.getLogger("streammesh.agent")


class Maintenance:
    """The maintenance loop of the agent ``me``; ``claimers`` are its claim loops. ``lease``
    in seconds; ``health`` is the agent's judgement of its own punctuality.

    ``due_handlers`` handle a due '<kind> <id>': each gets the id, and its script removes the member.
    ``on_death`` gets the agents that this one found dead.
    """

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        claimers: Sequence[Claimer],
        lease: float,
        health: SelfHealth,
        wakeup: MaintenanceWakeup,
        counters: Counters,
        due_handlers: Mapping[str, Callable[[str], Awaitable[object]]],
        on_death: Callable[[Sequence[str]], Awaitable[object]],
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._claimers = claimers
        self._lease = lease
        self._health = health
        self._wakeup = wakeup
        self._counters = counters
        self._due_handlers = due_handlers
        self._on_death = on_death
        self._sweeper = Sweep(mesh.store, mesh.keys, mesh.registry, lease)
        self._auditor = LostWaits(mesh.store, mesh.keys)
        #: (kind of work, shard) -> that work, while it is under way.
        self._under_way: dict[tuple[str, int], asyncio.Task[None]] = {}
        #: When the loop last moved (monotonic).
        self.tick = time.monotonic()
        self._next_audit = time.monotonic() + AUDIT
        #: Recent log lines -> when (monotonic).
        self._said: dict[str, float] = {}

    async def loop(self) -> None:
        """Sweep about once a second, and fire due timers in time; for ever."""
        interval = min(1.0, self._lease / 8)
        shards = range(self._mesh.keys.shards)
        wakeup = self._wakeup
        wakeup.sweep_at = 0.0
        try:
            while True:
                self.tick = now = time.monotonic()
                if now >= wakeup.sweep_at:
                    if wakeup.sweep_at and now - wakeup.sweep_at > self._lease / 4:
                        # This loop stood still, or was busy: agents that look late to it may be on time.
                        self._health.stumbled()
                    # Before the pass: a call that hurries it meanwhile asks for another one.
                    wakeup.sweep_at = float("inf")
                    await self._side_by_side("find the dead", [0], self._find_dead)
                    await self._side_by_side("sweep", shards, self._sweep)
                    self._counters.sweeps += 1
                    # Many agents sweep in turns rather than all at once: about twenty passes in an interval, over all
                    # shards, are plenty.
                    pause = min(interval * max(1.0, self._counters.live * len(shards) / 20), self._lease)
                    wakeup.sweep_at = min(wakeup.sweep_at, time.monotonic() + pause * random.uniform(0.9, 1.0))
                if now >= self._next_audit:
                    self._next_audit = now + AUDIT
                    await self._side_by_side("look for runs that wait in vain", shards, self._audit)
                if time.monotonic() >= wakeup.due_at:
                    wakeup.due_at = float("inf")
                    await self._side_by_side("fire what is due", shards, self._fire)
                await wakeup.wait()
        finally:
            await ended(self._under_way.values())

    async def _side_by_side(self, what: str, shards: Iterable[int], act: Callable[[int], Awaitable[None]]) -> None:
        """Do the work on all shards at once. It goes on behind this where a server is away, which delays no other
        shard, and does not begin again there before it has ended."""

        async def guarded(shard: int) -> None:
            try:
                with self._going_on(what):
                    await act(shard)
            finally:
                del self._under_way[what, shard]

        begun = [(what, shard) for shard in shards if (what, shard) not in self._under_way]
        self._under_way.update((one, unlisted(guarded(one[1]))) for one in begun)
        if begun:
            await asyncio.wait([self._under_way[one] for one in begun], timeout=AWAY)

    @contextlib.contextmanager
    def _going_on(self, what: str) -> Iterator[None]:
        """Log an error of this block, once a minute; the work behind the block goes on."""
        try:
            yield
        except Forbidden:
            # The log says it already.
            pass
        except Exception as error:
            why = f"could not {what}: {error_text(error)}"
            now = time.monotonic()
            if now - self._said.get(why, float("-inf")) > 60.0:
                self._said = {one: at for one, at in self._said.items() if now - at < 60.0}
                self._said[why] = now
                _log.warning(
                    "agent=%s %s", self._me, why, exc_info=None if isinstance(error, MeshError) else exc_info(error)
                )

    async def _find_dead(self, _: int) -> None:
        """Take the dead out of the registry, and tell of them."""
        found = await self._sweeper.find_dead(sound=self._health.sound)
        self._counters.live = len(found.live)
        for agent in found.dead:
            _log.warning("agent=%s found %s dead", self._me, agent)
        if found.dead:
            with self._going_on("tell of the dead"):
                await self._on_death(found.dead)

    async def _sweep(self, shard: int) -> None:
        """One pass over a shard."""
        vanished = self._sweeper.expired.vanished
        served = [stream for one in self._claimers for stream in one.lanes.streams(shard)[0]]
        missing = [stream for one in self._claimers for stream in one.missing(shard)]
        report = await self._sweeper.shard(shard, served, missing)
        if report.orphans:
            for one in self._claimers:
                own = set(one.lanes.streams(shard)[0])
                one.take_over(shard, [orphan for orphan in report.orphans if orphan[0] in own], vanished)
        for one in self._claimers:
            await one.open_lanes(shard, report.appeared)
        if report.leapt:
            with self._going_on("look through what is due"):
                await self._check(shard)
        self._wakeup.within(report.due_in)
        if report.more:
            self._wakeup.sweep_within(0.0)
        for failure in report.failures:
            with self._going_on("sweep"):
                raise failure

    async def _check(self, shard: int) -> None:
        """The server's clock has jumped: times that it set meanwhile may be far ahead."""
        count, schedules = await self._mesh.timers.check(shard)
        for name in schedules:
            with self._going_on(f"reckon the times of schedule {name}"):
                await self._mesh.schedules.check(name)
        if count:
            _log.warning("agent=%s set %d times anew: the server's clock had been ahead", self._me, count)

    async def _audit(self, shard: int) -> None:
        """Check some runs for waits that can never end."""
        live = await self._mesh.store.command("ZRANGE", self._mesh.keys.agents, 0, -1)
        for run, what in await self._auditor.mend(shard, live):
            _log.warning("agent=%s run=%s is mended: %s", self._me, run, what)

    async def _fire(self, shard: int) -> None:
        """Fire what is due. A busy agent goes on at once where more is: the way through `loop` takes several turns of
        the event loop, each as long as all the work that the last timers have woken."""
        again, until = True, time.monotonic() + AWAY
        while again:
            began = time.monotonic()
            fired = await self._mesh.timers.fire(shard)
            self._counters.fired += fired.count
            if fired.next_in is not None:
                self._wakeup.within(fired.next_in)
            more = fired.next_in is not None and fired.next_in < BUSY
            again = more and began + BUSY < time.monotonic() < until
            for member in fired.others:
                kind, _, id = member.partition(" ")
                act = self._due_handlers.get(kind)
                # If it fails, it stays due, and the next agent that checks tries again.
                with self._going_on(f"act on {member}"):
                    if act is not None:
                        await act(id)

    def sweep_now(self) -> None:
        """Sweep now, because an agent is gone. Many agents do not all sweep in the same moment."""
        self._wakeup.sweep_within(random.uniform(0.0, 0.002 * self._counters.live))
