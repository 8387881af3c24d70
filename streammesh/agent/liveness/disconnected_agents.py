"""Detects a killed agent within about a second, by finding its connections missing from CLIENT LIST.

Agents name their connections after themselves. They take turns checking, about twice a second for the whole mesh, and
each also checks at startup. An agent is declared dead only if all of these hold:

- It was seen connected since this server started.
- It was missing from three consecutive checks, and sent no heartbeat in between.
- The checking agent has not just lost its own connection.

The full list grows with every client of the server, so a check normally lists one known connection of each agent. Only
the full list can show that an agent is missing.

A false positive costs one attempt: fencing still applies, and the agent rejoins with its next heartbeat. If CLIENT LIST
is forbidden or omits names, only leases detect failures.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from collections.abc import Sequence, Set
from typing import Any

from streammesh.agent.claiming.counters import UpkeepCounters
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError, StoreUnavailable
from streammesh.store.long_calls import MAX_ARGUMENTS

#: The time between checks across the mesh, and before each check that confirms a missing agent.
CHECK_INTERVAL_S, CONFIRM_DELAYS_S = 0.5, (0.2, 0.25)
#: A slower check indicates a server problem, so its result is ignored.
SLOW_CHECK_S = 0.25
#: How long this agent's connection must have been up before it reports others missing.
STABLE_CONNECTION_S = 2.0
#: How often the set of seen agents is refreshed, and how long it is kept. The long TTL lets an agent that starts days
#: later still detect its dead predecessors.
SEEN_REFRESH_S, SEEN_TTL_S = 15.0, 7 * 86_400.0
#: How often the full list is searched for a registered agent that has never been seen, as if it cannot name itself.
UNSEEN_SEARCH_S = 60.0

_log = logging.getLogger("streammesh.agent")


class VanishedAgents:
    """Runs the connection checks for the agent ``me``. ``counters`` supplies the number of live agents."""

    def __init__(self, mesh: Mesh, me: str, counters: UpkeepCounters) -> None:
        self._mesh = mesh
        self._me = me
        self._counters = counters
        self._link = mesh.store.link("look", mesh.keys.owner(me))
        self._named = re.compile(rf" name={re.escape(mesh.keys.owner(''))}([^:\s]+):")
        self._pace = CHECK_INTERVAL_S
        #: From the last full list: the client ID of one connection of each agent, and the agents that were never seen.
        self._client_ids: dict[str, str] = {}
        self._unseen: Set[str] = set()
        self._listed_at = -math.inf
        #: The key of the set of agents seen since this server started, and the monotonic time of the last write.
        self._seen, self._recorded_at = "", -math.inf
        #: The monotonic time at which Redis was last seen to be unavailable.
        self._unavailable_at = mesh.store.failed_at
        #: The number of checks, and of agents that they declared dead.
        self.looks = self.found = 0

    async def loop(self) -> None:
        """Take turns checking with the other agents. Return if the server does not support it."""
        store, turn = self._mesh.store, self._mesh.keys.look
        # The number of agents is not known yet.
        alone, pause = False, 0.0
        while store.is_real_server:
            try:
                if self._link.client_id is None:
                    await self._connect()
                await asyncio.sleep(pause)
                began = time.monotonic()
                mine = not alone and await store.command("SET", turn, self._me, "NX", "PX", int(self._pace * 900))
                if time.monotonic() - began > SLOW_CHECK_S:
                    self._unavailable_at = time.monotonic()
                if mine:
                    await self._check()
                elif time.monotonic() - self._recorded_at > SEEN_REFRESH_S:
                    # A lone agent records itself too, so that its successor can detect its death.
                    await self._record_seen([self._me])
                live = self._counters.live
                # With many agents, each asks for its turn less often.
                alone, pause = live == 1, self._pace * max(1.0, live / 3) * random.uniform(0.4, 0.6)
            except StoreUnavailable:
                self._unavailable_at = time.monotonic()
                await asyncio.sleep(self._pace)
            except MeshError as error:
                _log.info(
                    "agent=%s the server does not list connections, so only leases detect failures: %s", self._me, error
                )
                return

    async def _command(self, *args: object) -> Any:
        return await self._mesh.store.command(*args, link=self._link, patient=False)

    async def _connect(self) -> None:
        info: str = await self._command("INFO", "server")
        found = re.search(r"^run_id:(\w{8})", info, re.MULTILINE)
        if self._seen:
            self._unavailable_at = time.monotonic()
        self._seen = self._mesh.keys.seen(found[1] if found else "")
        self._link.client_id = int(await self._command("CLIENT", "ID"))
        # If names are not listed, recording this agent as seen would make the others declare it dead.
        if self._me not in self._named.findall(await self._command("CLIENT", "LIST", "ID", self._link.client_id)):
            raise MeshError("CLIENT LIST does not show connection names on this Redis server")
        await self._record_seen([self._me])

    async def _record_seen(self, agents: Sequence[str]) -> None:
        """Add these agents to the shared set of agents seen connected."""
        self._recorded_at = time.monotonic()
        # Send both commands together, so that a crash cannot leave the set without a TTL.
        await self._mesh.store.commands(
            [("SADD", self._seen, *agents), ("PEXPIRE", self._seen, int(SEEN_TTL_S * 1000))]
        )

    async def _check(self) -> None:
        missing = await self._missing()
        for pause in CONFIRM_DELAYS_S:
            if not missing:
                return
            await asyncio.sleep(pause)
            again = await self._missing()
            missing = {id: beat for id, beat in missing.items() if again.get(id) == beat}
        if missing:
            dead = await self._mesh.registry.vanish(missing)
            self.found += len(dead)
            for id in dead:
                _log.warning("agent=%s found %s gone: it has no connections left", self._me, id)

    async def _missing(self) -> dict[str, str]:
        """Return the last heartbeat of each registered agent that was seen on this server and is now disconnected."""
        began = time.monotonic()
        scored = await self._command("ZRANGE", self._mesh.keys.agents, 0, -1, "WITHSCORES")
        seen = set(await self._command("SMEMBERS", self._seen))
        beats = dict(zip(scored[::2], scored[1::2], strict=True))
        unseen = self._unseen if began - self._listed_at < UNSEEN_SEARCH_S else set()
        others = (seen | (beats.keys() - unseen)) - {self._me}
        if others <= self._client_ids.keys() and len(others) + 3 <= MAX_ARGUMENTS:
            ids = [self._client_ids[id] for id in others]
            clients: str = await self._command("CLIENT", "LIST", "ID", *ids) if ids else ""
            # Compare names, because another server gives the same IDs to other clients.
            connected = {self._me, *self._named.findall(clients)}
            if not others <= connected:
                # Start again, so that the extra round trip does not count as a slow check.
                self._client_ids = {}
                return await self._missing()
        else:
            clients = await self._command("CLIENT", "LIST", "TYPE", "normal")
            self._client_ids, self._listed_at = self._one_connection_each(clients), began
            connected = set(self._client_ids)
            self._unseen = beats.keys() - seen - connected
        took = time.monotonic() - began
        self.looks += 1
        # Listing 1,000 connections takes about 2 ms. Scale the interval to use only a few percent of server time.
        self._pace = max(CHECK_INTERVAL_S, clients.count("\n") * 75e-6)
        if not connected <= seen or began - self._recorded_at > SEEN_REFRESH_S:
            await self._record_seen(sorted(connected & beats.keys()) or [self._me])
        if departed := seen - connected - beats.keys():
            # These agents left or were evicted.
            await self._mesh.store.command("SREM", self._seen, *departed)
        # Whatever just broke this agent's connection may have broken the others', and they will reconnect.
        if took > SLOW_CHECK_S or self._link.client_id is None or began - self._unavailable_at < STABLE_CONNECTION_S:
            return {}
        gone = {id: beat for id, beat in beats.items() if id in seen and id not in connected}
        # If most agents vanish together, a network fault is more likely, so leave the decision to the leases.
        return {} if len(gone) > 2 and 2 * len(gone) > len(beats) else gone

    def _one_connection_each(self, clients: str) -> dict[str, str]:
        """Return a client ID for each agent in a CLIENT LIST reply. Prefer the heartbeat's, which is never idle."""
        ids: dict[str, str] = {}
        for line in clients.splitlines():
            if (named := self._named.search(line)) and (named[1] not in ids or line.startswith("beat ", named.end())):
                ids[named[1]] = line.partition(" ")[0].removeprefix("id=")
        return ids
