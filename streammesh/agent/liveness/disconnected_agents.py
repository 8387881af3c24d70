"""Notices within about a second that an agent is gone, where the server lists its connections.

An agent names its connections after itself. When it is killed, its connections close, and CLIENT LIST shows that long
before its lease has ended; then its work may move at once. Agents check in turns, about two checks a second for the
whole mesh, and each one checks at its start: it may be the only one. An agent is declared dead only if it was seen
connected to the server since the server began, has sent no heartbeat since it was first missed, and was missed three
times running; and an agent that has just lost its own connection misses nobody. A mistake costs an attempt and no more:
the fences hold, and a live agent is back with its next heartbeat. Where CLIENT LIST is refused, or names do not come
through, leases decide alone.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from collections.abc import Sequence
from typing import Any

from streammesh.agent.claiming.upkeep_counters import Counters
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError, StoreUnavailable

__all__ = [
    "VanishedAgents",
]


#: Seconds between two checks of the mesh, and between a check that misses an agent and those that confirm it.
PACE, CONFIRM = 0.5, (0.2, 0.25)
#: A check that took longer than this, in seconds, says more about the server than about any agent.
SLOW = 0.25
#: How long, in seconds, this agent's own connection must have held before it misses others.
STEADY = 2.0
#: How often, in seconds, the set of seen agents is written anew, and how long it is kept: an agent that starts when all
#: others have been gone for days still knows by it whom it has to miss.
NOTE, SEEN_TTL = 15.0, 7 * 86_400.0

_log = logging.getLogger("streammesh.agent")


class VanishedAgents:
    """The checks of the agent ``me``; ``counters`` hold the number of agents."""

    def __init__(self, mesh: Mesh, me: str, counters: Counters) -> None:
        self._mesh = mesh
        self._me = me
        self._counters = counters
        self._link = mesh.store.link("look", mesh.keys.owner(me))
        self._named = re.compile(rf" name={re.escape(mesh.keys.owner(''))}([^:\s]+):")
        self._pace = PACE
        #: The key of the agents that were seen connected to this server since it began, and when this agent last wrote
        #: it (monotonic).
        self._seen, self._noted = "", -math.inf
        #: When the server was last away, as far as this agent knows (monotonic).
        self._away = mesh.store.failed_at
        #: Checks so far, and agents that they found gone.
        self.looks = self.found = 0

    async def loop(self) -> None:
        """Check in turns with the others; returns where that is of no use."""
        store, turn = self._mesh.store, self._mesh.keys.look
        # The number of the others is not known yet.
        alone, pause = False, 0.0
        while store.genuine:
            try:
                if self._link.client_id is None:
                    await self._connect()
                await asyncio.sleep(pause)
                began = time.monotonic()
                mine = not alone and await store.command("SET", turn, self._me, "NX", "PX", int(self._pace * 900))
                if time.monotonic() - began > SLOW:
                    self._away = time.monotonic()
                if mine:
                    await self._look()
                elif time.monotonic() - self._noted > NOTE:
                    # Alone, too: one that starts after its death misses it by this.
                    await self._note([self._me])
                live = self._counters.live
                # With many agents, each asks for its turn less often.
                alone, pause = live == 1, self._pace * max(1.0, live / 3) * random.uniform(0.4, 0.6)
            except StoreUnavailable:
                self._away = time.monotonic()
                await asyncio.sleep(self._pace)
            except MeshError as error:
                _log.info("agent=%s the server does not say who is connected, leases decide: %s", self._me, error)
                return

    async def _ask(self, *words: object) -> Any:
        return await self._mesh.store.command(*words, link=self._link, patient=False)

    async def _connect(self) -> None:
        said: str = await self._ask("INFO", "server")
        found = re.search(r"^run_id:(\w{8})", said, re.MULTILINE)
        if self._seen:
            self._away = time.monotonic()
        self._seen = self._mesh.keys.seen(found[1] if found else "")
        self._link.client_id = int(await self._ask("CLIENT", "ID"))
        # An agent that lists itself as seen while its connections have no name would be declared dead by the others.
        if self._me not in self._named.findall(await self._ask("CLIENT", "LIST", "ID", self._link.client_id)):
            raise MeshError("connection names are not listed")
        await self._note([self._me])

    async def _note(self, agents: Sequence[str]) -> None:
        """Write down for all that these agents are connected."""
        self._noted = time.monotonic()
        # In one write: if this agent were killed between the two, the set would stay for ever.
        await self._mesh.store.commands([("SADD", self._seen, *agents), ("PEXPIRE", self._seen, int(SEEN_TTL * 1000))])

    async def _look(self) -> None:
        missing = await self._missing()
        for pause in CONFIRM:
            if not missing:
                return
            await asyncio.sleep(pause)
            again = await self._missing()
            missing = {id: beat for id, beat in missing.items() if again.get(id) == beat}
        if missing:
            dead = await self._mesh.registry.vanish(missing)
            self.found += len(dead)
            for id in dead:
                _log.warning("agent=%s found %s gone: no connection is left of it", self._me, id)

    async def _missing(self) -> dict[str, str]:
        """Agents that were connected to this very server, are registered, and have no connection: with their last
        beats.
        """
        began = time.monotonic()
        scored = await self._ask("ZRANGE", self._mesh.keys.agents, 0, -1, "WITHSCORES")
        seen = set(await self._ask("SMEMBERS", self._seen))
        said: str = await self._ask("CLIENT", "LIST", "TYPE", "normal")
        took = time.monotonic() - began
        self.looks += 1
        # The server lists about a thousand connections in 2 ms: however many there are, the checks take some percent of
        # its time.
        self._pace = max(PACE, said.count("\n") * 75e-6)
        here = set(self._named.findall(said))
        beats = dict(zip(scored[::2], scored[1::2], strict=True))
        if not here <= seen or began - self._noted > NOTE:
            await self._note(sorted(here & beats.keys()) or [self._me])
        if left := seen - here - beats.keys():
            # They have left, or were taken out.
            await self._mesh.store.command("SREM", self._seen, *left)
        # The event that has just broken this agent's connection may have broken those of others: they come back.
        if took > SLOW or self._link.client_id is None or began - self._away < STEADY:
            return {}
        gone = {id: beat for id, beat in beats.items() if id in seen and id not in here}
        # Most of them at once: the network is the likelier cause, and leases decide.
        return {} if len(gone) > 2 and 2 * len(gone) > len(beats) else gone
