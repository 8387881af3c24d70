"""One bounded pass over the work of dead agents. Every agent makes one about once a second; none is special.

A pass expires agents whose lease has ended, clears the inboxes that they left, and names the consumers from which the
next claim takes over. Each move is one script, so any number of agents may sweep at once: late, never wrong.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.agent.claiming.dead_letter_log import log_dead
from streammesh.errors import MeshError, StoreUnavailable
from streammesh.registry.registry import Expired, Registry
from streammesh.store.store import Store
from streammesh.tasks.record import POISON
from streammesh.wire.keys import Keys
from streammesh.wire.names import raw_tag

#: The most inboxes of dead agents that one pass clears; as in task_find_orphans.
INBOXES = 50

#: Nobody is known to be alive: then nothing is taken from anybody.
UNKNOWN = Expired((), (), 0, 0, frozenset())


@dataclass(frozen=True, slots=True)
class Report:
    """The state of one shard: the (stream, dead consumer) to claim from, the missing streams that exist by now, and the
    seconds until something is due (infinite: nothing is)."""

    orphans: tuple[tuple[str, str], ...]
    appeared: tuple[str, ...]
    due_in: float
    #: Whether dead agents left more inboxes than one pass clears.
    more: bool
    #: The errors of the pass.
    failures: tuple[Exception, ...]
    #: Whether the clock has jumped to the right time: due times may have been set by a clock that was ahead.
    leapt: bool


class Sweep:
    """The sweep of one agent. ``lease`` in seconds."""

    def __init__(self, store: Store, keys: Keys, registry: Registry, lease: float) -> None:
        self._store = store
        self._keys = keys
        self._registry = registry
        self._lease = lease
        #: The longest gap between two passes that is no standstill of the server.
        self._stall = lease / 2
        #: Seconds from this machine's monotonic clock to its time of day, as it was at the start.
        self._began = time.time() - time.monotonic()
        #: ms from the monotonic clock to that of each shard's server. No two servers' clocks are compared.
        self._ahead: dict[int, float] = {}
        #: The agents that were alive at the last look, and when they were asked for (monotonic).
        self.expired, self._asked = UNKNOWN, -math.inf

    async def find_dead(self, *, sound: bool = True) -> Expired:
        """Take agents whose lease has ended out of the registry. A caller that is not ``sound`` (it stood still itself)
        declares nobody dead. Raises MeshError; then the next passes take nothing from anybody."""
        self.expired = UNKNOWN
        self._asked = time.monotonic()
        self.expired = await self._registry.expire(50 if sound else 0, spare=2 * self._lease, stall=self._stall)
        return self.expired

    async def shard(self, shard: int, served: Sequence[str], missing: Sequence[str]) -> Report:
        """Sweep one shard; ``served`` are the streams there that this agent serves, ``missing`` those that it waits
        for."""
        known = [*served, *missing]
        found, inboxes, wait, fresh, leap = await self._ask(shard, known, len(served))
        failures = await self._drain_all(shard, inboxes)
        return Report(
            tuple((served[found[i] - 2], found[i + 1]) for i in range(0, len(found), 2)),
            tuple(known[at - 2] for at in fresh),
            math.inf if wait == "" else int(wait) / 1000,
            len(inboxes) >= INBOXES and not failures,
            tuple(failures),
            bool(leap) and self._back_in_place(*leap),
        )

    async def _ask(
        self, shard: int, streams: Sequence[str], served: int
    ) -> tuple[list[Any], list[str], str, list[int], tuple[int, ...]]:
        """The reply of the script: see there."""
        while True:
            expired, asked, ahead = self.expired, self._asked, self._ahead.get(shard)
            # By the clock of this shard: when those were found alive who are.
            at = 0 if ahead is None or not expired.live else int(asked * 1000 + ahead)
            found, inboxes, wait, fresh, now, *leap = await self._store.run(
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
                return found, inboxes, wait, fresh, tuple(map(int, leap))

    async def _drain_all(self, shard: int, agents: Sequence[str]) -> list[Exception]:
        """Clear the inboxes of those who are gone; returns the errors."""
        failures: list[Exception] = []
        offered: tuple[str, ...] | None = None
        for agent in agents:
            try:
                if offered is None:
                    offered = await self._registry.offered()
                await self.drain(shard, agent, offered)
            except StoreUnavailable:
                raise
            except MeshError as error:
                failures.append(error)
        return failures

    def _back_in_place(self, now: int, leap: int) -> bool:
        """Whether the server's clock (ms) is nearer to the truth since it jumped, as far as this machine knows it.

        No time is set anew by a clock that is behind for a moment: it would come too early when the clock is right
        again.
        """
        off = now - (self._began + time.monotonic()) * 1000
        return abs(off) < abs(off - leap) / 2

    async def drain(self, shard: int, agent: str, offered: Sequence[str]) -> tuple[int, int]:
        """Clear the inbox of an agent that is gone; returns (tasks moved to others, entries that became dead
        letters)."""
        if shard and await self._store.command("EXISTS", self._keys.agent(agent)):
            # It is back. The script sees that itself in the first shard only, which holds the registry.
            return 0, 0
        moved = buried = 0
        while True:
            word, some, few, letters = await self._store.run(
                "inbox_drain",
                [self._keys.prefix(shard)],
                [agent, 200, raw_tag(self._keys.inbox(agent, shard), shard), POISON, self._keys.shards, *offered],
            )
            for letter in letters:
                log_dead(agent, *letter)
            moved, buried = moved + int(some), buried + int(few)
            if word != "more":
                return moved, buried
