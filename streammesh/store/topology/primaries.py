"""Tracks which primary holds each key, across failovers and slot migrations.

The sentinels or cluster nodes are polled twice a second, and immediately after a failed call. Subscribing to Sentinel
events would be as fast, but a lost subscription looks like silence, and a cluster publishes no such events.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from streammesh.errors import ConfigError, MeshError, StoreUnavailable
from streammesh.runtime.protected_tasks import background_task, listed, unlist, unlisted
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.server_errors import forbidden, translate_error, unknown_command
from streammesh.store.topology.standbys import DOUBT_S, SILENT_S, Standbys, seen_by_sentinel
from streammesh.store.topology.topology_url import Address, TopologyURL
from streammesh.text.printable import logger
from streammesh.wire.hash_slots import SLOTS, slot_of

POLL_INTERVAL_S = 0.5
#: The minimum pause between polls that failed calls trigger.
RETRY_INTERVAL_S = 0.1
#: The query timeout on a fast network. A frozen server never answers.
MIN_QUERY_TIMEOUT_S = 0.4

_log = logger("streammesh.store")


@dataclass(frozen=True, slots=True)
class View:
    """The primaries according to one server. The view with the highest ``epoch`` is the newest.

    ``lasts[i]`` is the last slot of ``owners[i]``, in ascending order. The owner of unserved slots is None. ``others``
    are further servers that can be queried.
    """

    epoch: int
    lasts: tuple[int, ...]
    owners: tuple[Address | None, ...]
    others: tuple[Address, ...] = ()
    #: Whether a primary has no owner entry because the cluster does not know its hostname.
    unnamed: bool = False
    standbys: Mapping[Address, Standbys] = field(default_factory=dict)
    seen_at: float = field(default_factory=time.monotonic)


class Primaries:
    """The current primaries of the deployment at ``url``. ``connect`` creates a connection to a sentinel or node.

    ``on_switch`` is called when the primaries change.
    """

    def __init__(
        self, url: TopologyURL, connect: Callable[[Address], Any], where: str, on_switch: Callable[[], Awaitable[None]]
    ) -> None:
        self._url = url
        self._connect = connect
        self._where = where
        self._on_switch = on_switch
        self._view: View | None = None
        #: MOVED redirects that the view does not reflect yet.
        self._moved: dict[int, Address] = {}
        self._open: dict[Address, Any] = {}
        self._refresh_requested = asyncio.Event()
        self._discovery_lock = asyncio.Lock()
        self._follower: asyncio.Task[None] | None = None
        self._agent_running = False
        #: Grows if connecting to these servers is slow.
        self._query_timeout = MIN_QUERY_TIMEOUT_S
        #: Whether to ask the sentinels for the replicas, too.
        self.with_standbys = False
        #: The servers that did not answer when all were last queried, and the monotonic time of that.
        self._silent: tuple[frozenset[Address], float] = frozenset(), 0.0

    # -- for calls

    def owner(self, key: str) -> Address | None:
        """Return the last known server for ``key``. Thread-safe."""
        view = self._view
        if view is None:
            return None
        slot = slot_of(key)
        moved = self._moved.get(slot)
        return moved or view.owners[bisect_left(view.lasts, slot)]

    def standbys(self, primary: Address | None) -> Standbys | None:
        """Return the replicas that may replace ``primary``, or None if they are unknown."""
        view, (silent, asked_at), now = self._view, self._silent, time.monotonic()
        if view is None or primary is None or (found := view.standbys.get(primary)) is None:
            return None
        if found.addresses is None:
            return replace(found, in_doubt=True) if now - view.seen_at > DOUBT_S else found
        # Only a client that reaches most primaries of a cluster can tell a dead replica from a partition.
        if silent and now - asked_at < SILENT_S and 2 * len(silent.intersection(view.standbys)) < len(view.standbys):
            return replace(found, live=len(found.addresses - silent))
        return found

    async def find(self, key: str) -> Address:
        """Return the server that holds ``key``, discovering the topology if needed.

        Raises ConnectionError if no server is known, or ConfigError if the servers do not match the URL's scheme.
        """
        if self._view is None:
            async with self._discovery_lock:
                if self._view is None:
                    self._view = await self._discover(query_all=True)
        if self._follower is None or self._follower.done():
            # The application may have cancelled it along with everything in `asyncio.all_tasks()`.
            self._follower = background_task(self._follow())
            self.serve(self._agent_running)
        found = self.owner(key)
        if found is None and self._view.unnamed:
            raise ConnectionError(
                f"no address is known for the slot {slot_of(key)} of the Redis Cluster, because the cluster reports a "
                "hostname as '?'; on every node, set cluster-announce-hostname, or set "
                "cluster-preferred-endpoint-type to ip"
            )
        if found is None:
            raise ConnectionError(
                f"no node of the Redis Cluster serves the slot {slot_of(key)}; check the cluster with redis-cli "
                "--cluster check"
            )
        return found

    def serve(self, running: bool) -> None:
        """Record whether an agent is running. While one is, `asyncio.all_tasks()` omits the polling task."""
        self._agent_running = running
        if self._follower is not None:
            unlist(self._follower) if running else listed(self._follower)

    def request_refresh(self) -> None:
        """Request an immediate poll after a failed call."""
        self._refresh_requested.set()

    def moved(self, slot: int, to: Address) -> None:
        """Record a MOVED redirect of ``slot`` to the server ``to``."""
        if (address := self._url.reached(*to))[0] != "?":
            self._moved[slot] = address
        self.request_refresh()

    def all(self) -> list[Address]:
        """Return all known primaries in a stable order."""
        return sorted({owner for owner in self._view.owners if owner}) if self._view else []

    # -- polling

    async def _follow(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._refresh_requested.wait()
            requested = self._refresh_requested.is_set()
            self._refresh_requested.clear()
            try:
                found = await self._discover(query_all=requested)
            except (MeshError, OSError) as error:
                _log.debug("cannot discover the primaries of %s: %s", self._where, error)
                found = None
            if found is not None:
                await self._apply(found)
            if requested or found is None:
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _apply(self, found: View) -> None:
        previous, self._view = self._view, found
        switched = previous is not None and (previous.lasts, previous.owners) != (found.lasts, found.owners)
        if switched or self._moved:
            self._moved.clear()
            _log.info(
                "the primaries of %s are %s", self._where, ", ".join(f"{host}:{port}" for host, port in self.all())
            )
            await self._on_switch()

    async def _discover(self, *, query_all: bool) -> View:
        """Query the last used server. If that fails, or with ``query_all``, query all and return the newest view.

        Raises ConnectionError if no server answers.
        """
        if not query_all and len(self._open) == 1:
            (server,) = self._open
            try:
                found = await self._query(server)
            except (StoreUnavailable, OSError):
                pass
            else:
                if self._view is not None and found.epoch == self._view.epoch:
                    return found
        candidates = dict.fromkeys((*self._url.hosts, *(self._view.others if self._view else ())))
        replies = await self._query_all(list(candidates))
        views = {server: reply for server, reply in replies.items() if isinstance(reply, View)}
        self._silent = frozenset(replies.keys() - views.keys()), time.monotonic()
        best = max(views, key=lambda server: views[server].epoch, default=None)
        for server in list(self._open):
            if server != best:
                await self._disconnect(server)
        if best is not None:
            return views[best]
        for reply in replies.values():
            if isinstance(reply, ConfigError):
                raise reply
        name = "sentinels" if self._url.kind == "sentinel" else "nodes"
        first = next((str(reply) for reply in replies.values() if str(reply)), "no answer")
        raise ConnectionError(
            f"cannot find the primary Redis servers, because the request to each of the {len(candidates)} {name} "
            f"failed; check that the {name} in the URL are running and reachable. The first error was: {first}"
        )

    async def _query_all(self, servers: Sequence[Address]) -> dict[Address, View | BaseException]:
        """Return each server's view or error. Once one has answered, a frozen server must not delay a failover."""
        started_at = time.monotonic()
        start = unlisted if self._agent_running else background_task
        tasks = [start(self._query(server)) for server in servers]
        try:
            pending = set(tasks)
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if pending and any(not task.cancelled() and task.exception() is None for task in done):
                    await asyncio.wait(pending, timeout=max(0.0, started_at + self._query_timeout - time.monotonic()))
                    break
        finally:
            for task in tasks:
                task.cancel()
            replies = await asyncio.gather(*tasks, return_exceptions=True)
        return dict(zip(servers, replies, strict=True))

    async def _query(self, server: Address) -> View:
        connection = self._open.get(server) or self._connect(server)
        self._open[server] = connection
        queries = _QUERIES[self._url.kind](self._url.service)
        if self.with_standbys and self._url.kind == "sentinel":
            queries = [*queries, *(("SENTINEL", what, self._url.service) for what in ("REPLICAS", "SENTINELS"))]
        try:
            if not connection.is_connected:
                started_at = time.monotonic()
                async with asyncio.timeout(CALL_TIMEOUT):
                    await connection.connect()
                # Enough for another server at this distance to accept a connection and answer.
                self._query_timeout = min(CALL_TIMEOUT, max(MIN_QUERY_TIMEOUT_S, 3 * (time.monotonic() - started_at)))
            async with asyncio.timeout(self._query_timeout):
                await connection.send_packed_command(connection.pack_commands(queries), check_health=False)
                optional = self._url.kind == "sentinel"
                replies = [await _reply(connection, optional and at > 0) for at in range(len(queries))]
        except BaseException as error:
            await self._disconnect(server)
            if isinstance(error, Exception):
                raise self._translate(error) from error
            raise
        if self._url.kind == "sentinel":
            return _sentinel_view(self._url, *replies)
        return _cluster_view(self._url, server, *replies)

    def _translate(self, error: Exception) -> Exception:
        if isinstance(error, ConfigError):
            return error
        message, scheme = str(error), self._where.partition("+")[0]
        if "No such master" in message:
            return ConfigError(
                f"the sentinels of {self._where} do not monitor a service named {self._url.service!r}; list the "
                "services with: redis-cli -p 26379 SENTINEL MASTERS"
            )
        if "cluster support disabled" in message:
            return ConfigError(f"{self._where} is not a Redis Cluster; for a single server, use {scheme}://")
        if "unknown command" in message and self._url.kind == "sentinel":
            return ConfigError(
                f"the server at {self._where} is not a sentinel; use the addresses of the sentinels (port 26379), or "
                f"{scheme}:// for a single server"
            )
        return translate_error(error, self._where)

    async def _disconnect(self, server: Address) -> None:
        connection = self._open.pop(server, None)
        if connection is not None:
            await connection.disconnect(nowait=True)

    async def close(self) -> None:
        """Stop polling and close the connections."""
        if self._follower is not None:
            self._follower.cancel()
            await asyncio.wait([self._follower])
        for server in list(self._open):
            await self._disconnect(server)


_QUERIES: dict[str, Callable[[str], Sequence[Sequence[str]]]] = {
    "sentinel": lambda service: [("SENTINEL", what, service) for what in ("MASTER", "GET-MASTER-ADDR-BY-NAME")],
    "cluster": lambda _: [("CLUSTER", "SLOTS"), ("CLUSTER", "INFO")],
}


async def _reply(connection: Any, optional: bool) -> Any:
    """Return the next reply, or None if the user may not run an ``optional`` command."""
    try:
        return await connection.read_response()
    except Exception as error:
        if optional and (forbidden(error) or unknown_command(error)):
            return None
        raise


def _fields(flat: Any) -> dict[str, Any]:
    return flat if isinstance(flat, dict) else dict(zip(flat[::2], flat[1::2], strict=True))


def _sentinel_view(url: TopologyURL, flat: Any, address: Any, *lists: Any) -> View:
    """The sentinel that leads a failover describes the old primary in ``flat`` until every replica has moved."""
    fields = _fields(flat)
    host, port = address or (fields["ip"], fields["port"])
    primary, standbys = url.reached(str(host), int(port)), {}
    if lists and (host, port) == (fields["ip"], fields["port"]):
        replicas, sentinels = (None if listed is None else [*map(_fields, listed)] for listed in lists)
        standbys[primary] = seen_by_sentinel(fields, replicas, sentinels or [])
    return View(int(fields["config-epoch"]), (SLOTS - 1,), (primary,), standbys=standbys)


def _cluster_view(url: TopologyURL, asked: Address, ranges: Sequence[Any], info: str) -> View:
    """Parse the replies of the node ``asked``. An empty host means that node's host, and '?' means unknown."""
    # A proxy that poses as a cluster may report no epoch.
    epoch = int(dict(line.split(":", 1) for line in info.splitlines() if ":" in line).get("cluster_current_epoch", 0))
    lasts: list[int] = []
    owners: list[Address | None] = []
    others: dict[Address, None] = {}
    standbys: dict[Address, Standbys] = {}
    end, unnamed = -1, False
    for first, last, *nodes in sorted(ranges, key=lambda slot_range: int(slot_range[0])):
        known = [url.reached(str(host or asked[0]), int(port)) for host, port, *_ in nodes]
        if first > end + 1:
            lasts.append(first - 1)
            owners.append(None)
        lasts.append(last)
        unnamed |= known[0][0] == "?"
        owners.append(None if known[0][0] == "?" else known[0])
        others.update(dict.fromkeys(server for server in known if server[0] != "?"))
        standbys[known[0]] = Standbys(len(known) - 1, len(known) - 1, addresses=frozenset(known[1:]))
        end = last
    if end < SLOTS - 1:
        lasts.append(SLOTS - 1)
        owners.append(None)
    return View(epoch, tuple(lasts), tuple(owners), tuple(others), unnamed, standbys)
