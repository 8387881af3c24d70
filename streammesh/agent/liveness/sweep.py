"""A bounded pass over the work of dead agents, which every agent makes about once a second.

A pass expires agents whose lease has ended, empties their inboxes, and finds the consumers that the next claim should
take over from. Each move is one script, so concurrent sweeps are safe.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.agent.claiming.outcome import log_dead
from streammesh.errors import MeshError, StoreUnavailable
from streammesh.registry.registry import Expired, Registry
from streammesh.store.store import Store
from streammesh.tasks.record import POISON
from streammesh.wire.keys import Keys
from streammesh.wire.names import raw_tag

#: Must match task_find_orphans.lua.
MAX_INBOXES_PER_PASS = 50

#: Used while the live agents are unknown. No work is taken over in that state.
UNKNOWN = Expired((), (), 0, frozenset())


@dataclass(frozen=True, slots=True)
class SweepReport:
    """The result of sweeping one shard.

    ``orphans`` are (stream, dead consumer) pairs to claim from. ``appeared`` are the missing streams that now exist.
    ``due_in`` is the seconds until the next due item, or infinity.
    """

    orphans: tuple[tuple[str, str], ...]
    appeared: tuple[str, ...]
    due_in: float
    #: Whether dead agents left more inboxes than one pass clears.
    more: bool
    failures: tuple[Exception, ...]
    #: Whether the server clock jumped back to the correct time, so that due times may be too far ahead.
    leapt: bool
    #: Whether ended runs have tasks or children left to cancel.
    has_releases: bool


class Sweep:
    """Sweeps on behalf of one agent. ``lease`` is in seconds."""

    def __init__(self, store: Store, keys: Keys, registry: Registry, lease: float) -> None:
        self._store = store
        self._keys = keys
        self._registry = registry
        self._lease = lease
        #: A longer gap between passes means that the server stalled.
        self._stall = lease / 2
        #: The offset in seconds from the monotonic clock to this machine's wall clock, at startup.
        self._began = time.time() - time.monotonic()
        #: The offset in ms from the monotonic clock to each shard's server clock. Server clocks are never compared.
        self._ahead: dict[int, float] = {}
        #: The latest view of the live agents, and the monotonic time at which it was requested.
        self.expired, self._asked = UNKNOWN, -math.inf

    async def find_dead(self, *, sound: bool = True) -> Expired:
        """Remove agents with expired leases from the registry.

        A caller that has stalled (``sound=False``) declares no agent dead. Raises MeshError, after which no work is
        taken over until the next successful call.
        """
        self.expired = UNKNOWN
        self._asked = time.monotonic()
        self.expired = await self._registry.expire(50 if sound else 0, spare=2 * self._lease, stall=self._stall)
        return self.expired

    async def shard(self, shard: int, served: Sequence[str], missing: Sequence[str]) -> SweepReport:
        """Sweep one shard. The agent reads the ``served`` streams, and waits for the ``missing`` ones to appear."""
        known = [*served, *missing]
        found, inboxes, wait, fresh, releases, leap = await self._find_orphans(shard, known, len(served))
        failures = await self._drain_all(shard, inboxes)
        return SweepReport(
            tuple((served[found[i] - 2], found[i + 1]) for i in range(0, len(found), 2)),
            tuple(known[at - 2] for at in fresh),
            math.inf if wait == "" else int(wait) / 1000,
            len(inboxes) >= MAX_INBOXES_PER_PASS and not failures,
            tuple(failures),
            bool(leap) and self._clock_was_corrected(*leap),
            bool(releases),
        )

    async def _find_orphans(
        self, shard: int, streams: Sequence[str], served: int
    ) -> tuple[list[Any], list[str], str, list[int], int, tuple[int, ...]]:
        """Run task_find_orphans.lua and return its reply."""
        while True:
            expired, asked, ahead = self.expired, self._asked, self._ahead.get(shard)
            # When the list of live agents was read, by this shard's clock.
            at = 0 if ahead is None or not expired.live else int(asked * 1000 + ahead)
            found, inboxes, wait, fresh, now, releases, *leap = await self._store.run(
                "task_find_orphans",
                [self._keys.prefix(shard), *streams],
                [
                    int(self._lease * 1000),
                    int(self._stall * 1000),
                    served,
                    at,
                    *expired.live,
                    *(f"gone {id}" for id in expired.vanished),
                ],
            )
            self._ahead[shard] = int(now) - time.monotonic() * 1000
            if ahead is not None or not expired.live:
                return found, inboxes, wait, fresh, releases, tuple(map(int, leap))

    async def _drain_all(self, shard: int, agents: Sequence[str]) -> list[Exception]:
        """Empty the inboxes of departed agents, and return the errors."""
        failures: list[Exception] = []
        for agent in agents:
            try:
                await self.drain(shard, agent)
            except StoreUnavailable:
                raise
            except MeshError as error:
                failures.append(error)
        return failures

    def _clock_was_corrected(self, now: int, leap: int) -> bool:
        """Return whether a jump moved the server clock (ms) closer to this machine's clock.

        Due times must not be reset by a clock that is briefly behind, or they would fire early once it is corrected.
        """
        off = now - (self._began + time.monotonic()) * 1000
        return abs(off) < abs(off - leap) / 2

    async def drain(self, shard: int, agent: str) -> tuple[int, int]:
        """Empty a departed agent's inbox. Return the number of reassigned tasks and of new dead letters."""
        if shard and await self._store.command("EXISTS", self._keys.agent(agent)):
            # The agent has rejoined. The script can check that only on the first shard, which holds the registry.
            return 0, 0
        moved = dead = 0
        while True:
            status, moved_now, dead_now, letters = await self._store.run(
                "inbox_drain",
                [self._keys.prefix(shard)],
                [agent, 200, raw_tag(self._keys.inbox(agent, shard), shard), POISON, self._keys.shards],
            )
            for letter in letters:
                log_dead(agent, *letter)
            moved, dead = moved + int(moved_now), dead + int(dead_now)
            if status != "more":
                return moved, dead
