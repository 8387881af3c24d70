"""A circuit breaker for each server, so that an outage does not occupy every thread of a web process.

Once a call has used up the default patience, later calls to that server get no retries until one succeeds. If the
server is silent, they are not even sent, because each would wait for its timeout. A probe waits in their place.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from redis.exceptions import RedisError, ResponseError

from streammesh.errors import StoreUnavailable
from streammesh.posix_features import register_at_fork
from streammesh.store.connections import Connections
from streammesh.store.patience import KnownOutage, in_agent
from streammesh.store.redis_py_versions import as_moved
from streammesh.store.server_errors import is_transient, translate_error
from streammesh.store.server_of_key import Servers, key_in
from streammesh.store.topology.topology_url import Address

#: Calls wait for a probe until it is this old, so the first call after an outage succeeds.
PROBE_WAIT_S = 0.5
#: An outage that no call has met for this long may have ended, and the next failure may be a short restart.
FORGET_AFTER_S = 60.0


@dataclass(slots=True)
class _Outage:
    reason: str
    silent: bool
    seen_at: float
    #: When the running probe started.
    probing_since: float | None = None


#: (URL, server) -> outage. It belongs to the process, so it outlives a client that failed to connect.
known_outages: dict[tuple[str, Address | None], _Outage] = {}
# The threads of the probes do not survive a fork.
register_at_fork(after_in_child=known_outages.clear)


@dataclass(slots=True)
class OutageGuard:
    """Guards one call of ``commands``. Those without a key go to ``server``, or to the first shard."""

    servers: Servers
    commands: Sequence[Sequence[Any]]
    server: Address | None

    def trip(self, error: Exception) -> None:
        """Record that the call has used up its patience. If it needed several servers, the culprit is unknown."""
        if len(targets := self._targets()) == 1:
            self._record(targets, error)

    async def call(self, attempt: Callable[[], Awaitable[Any]]) -> Any:
        """Make one attempt. During a known outage, raise StoreUnavailable instead of an error that is retried."""
        self.servers.check()
        if (primaries := self.servers.primaries) is not None and not primaries.all():
            await self._guarded(partial(primaries.find, self.servers.prefix), {None})
        return await self._guarded(attempt, self._targets())

    def _targets(self) -> set[Address | None]:
        owner = self.servers.owner
        return {owner(key) if key else self.server or owner(None) for key in map(key_in, self.commands)}

    async def _guarded(self, attempt: Callable[[], Awaitable[Any]], targets: set[Address | None]) -> Any:
        where = self.servers.connections.where
        down = {} if in_agent() else {server: outage for server in targets if (outage := _current(where, server))}
        for server, outage in down.items():
            if outage.silent and not await self._answers(server, outage):
                raise _unavailable(outage.reason) from KnownOutage()
        try:
            reply = await attempt()
        except (RedisError, OSError) as error:
            if down and is_transient(error) and not as_moved(error):
                raise _unavailable(self._record(down, error)) from KnownOutage()
            raise
        for server in targets:
            known_outages.pop((where, server), None)
        return reply

    def _record(self, targets: Collection[Address | None], error: Exception) -> str:
        where = self.servers.connections.where
        reason = str(translate_error(error, where))
        for server in targets:
            known_outages[where, server] = _Outage(reason, not isinstance(error, ResponseError), time.monotonic())
        return reason

    async def _answers(self, server: Address | None, outage: _Outage) -> bool:
        outage.seen_at = time.monotonic()
        if (since := outage.probing_since) is None:
            since = outage.probing_since = outage.seen_at
            args: tuple[Any, ...] = (outage, self.servers.connections, [server])
            if server is None and (topology := self.servers.connections.topology):
                args = (outage, self.servers.discovery, topology.hosts)
            # A client that fails to connect closes its event loop, so the probe cannot run there.
            threading.Thread(target=_probe, args=args, name="streammesh-probe", daemon=True).start()
        while True:
            await asyncio.sleep(0.002)
            if outage.probing_since != since or time.monotonic() - since > PROBE_WAIT_S:
                return not outage.silent


def _current(where: str, server: Address | None) -> _Outage | None:
    outage = known_outages.get((where, server))
    return outage if outage and time.monotonic() - outage.seen_at < FORGET_AFTER_S else None


def _unavailable(reason: str) -> StoreUnavailable:
    return StoreUnavailable(f"{reason} (not retried, because this outage has outlasted the default patience)")


def _probe(outage: _Outage, connections: Connections, servers: Sequence[Address | None]) -> None:
    try:
        outage.silent = not any(_responds(connections, server) for server in servers)
    finally:
        outage.probing_since = None


def _responds(connections: Connections, server: Address | None) -> bool:
    """Return whether a call is worth trying. After a rejected login, for example, it reports the new cause."""
    try:
        connection = connections.synchronous("streammesh:probe", server)
        try:
            connection.send_command("INFO", "server", check_health=False)
            connection.read_response()
        finally:
            connection.disconnect()
    except Exception as error:
        return isinstance(error, ResponseError) or not is_transient(error)
    return True
