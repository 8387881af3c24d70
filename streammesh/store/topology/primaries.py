"""Which server holds a key: followed while primaries fail over, and slots move.

The sentinels, or the nodes of the cluster, are asked twice a second, and at once when a call has failed. A subscription
to the sentinels' messages would say it as soon, but its loss cannot be told from silence, and a cluster sends none.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.errors import ConfigError, MeshError, StoreUnavailable
from streammesh.runtime.protected_tasks import background_task, listed, unlist
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.server_errors import meaning
from streammesh.store.topology.topology_url import Address, TopologyURL
from streammesh.wire.hash_slots import SLOTS, slot_of
from streammesh.wire.printable import logger

__all__ = ["Primaries"]


#: Seconds between two questions when all is well, and at least between two that failed calls ask for.
PACE, AGAIN = 0.5, 0.1
#: How long, in seconds, one answer may take on a fast network. A frozen server never answers.
PATIENCE = 0.4

_log = logger("streammesh.store")


@dataclass(frozen=True, slots=True)
class View:
    """The primaries as one server knows them. The highest ``epoch`` is the newest view.

    ``lasts[i]`` is the last slot of ``owners[i]``, in order; an owner is None where nobody serves the slots.
    ``others`` can be asked as well.
    """

    epoch: int
    lasts: tuple[int, ...]
    owners: tuple[Address | None, ...]
    others: tuple[Address, ...] = ()
    #: Whether a primary has no owner entry because the cluster does not know its hostname.
    unnamed: bool = False


class Primaries:
    """The primaries of the servers at ``url``. ``connect`` makes a connection to one of those who know them.

    ``on_switch`` is called when other servers have become primaries.
    """

    def __init__(
        self, url: TopologyURL, connect: Callable[[Address], Any], where: str, on_switch: Callable[[], Awaitable[None]]
    ) -> None:
        self._url = url
        self._connect = connect
        self._where = where
        self._on_switch = on_switch
        self._view: View | None = None
        #: Slots that a server has just said to be elsewhere.
        self._moved: dict[int, Address] = {}
        self._open: dict[Address, Any] = {}
        self._doubted = asyncio.Event()
        self._looking = asyncio.Lock()
        self._follower: asyncio.Task[None] | None = None
        self._at_work = False
        #: `PATIENCE`, or more if connecting to these servers has taken long.
        self._patience = PATIENCE

    # -- for calls

    def owner(self, key: str) -> Address | None:
        """The server that holds ``key``, as far as it is known. From any thread."""
        view = self._view
        if view is None:
            return None
        slot = slot_of(key)
        moved = self._moved.get(slot)
        return moved or view.owners[bisect_left(view.lasts, slot)]

    async def find(self, key: str) -> Address:
        """The server that holds ``key``. Raises ConnectionError while nobody serves it or knows it, and ConfigError
        where the servers are of another kind than the URL says."""
        if self._view is None:
            async with self._looking:
                if self._view is None:
                    self._view = await self._look(everybody=True)
        if self._follower is None or self._follower.done():
            # The application may have cancelled it, with all tasks that it found.
            self._follower = background_task(self._follow())
            self.serve(self._at_work)
        found = self.owner(key)
        if found is None and self._view.unnamed:
            raise ConnectionError(
                f"no address is known for the slot {slot_of(key)}: the cluster reports a hostname as '?'; set "
                "cluster-announce-hostname on every node, or cluster-preferred-endpoint-type ip"
            )
        if found is None:
            raise ConnectionError(f"no server serves the slot {slot_of(key)}")
        return found

    def serve(self, at_work: bool) -> None:
        """Note whether an agent is at work: meanwhile `asyncio.all_tasks()` does not list the loop."""
        self._at_work = at_work
        if self._follower is not None:
            unlist(self._follower) if at_work else listed(self._follower)

    def doubt(self) -> None:
        """A call has failed: ask at once."""
        self._doubted.set()

    def moved(self, slot: int, to: Address) -> None:
        """A server says that it does not hold ``slot``, but ``to`` does."""
        if (address := self._url.reached(*to))[0] != "?":
            self._moved[slot] = address
        self.doubt()

    def all(self) -> list[Address]:
        """Every primary, as far as they are known; the order stays the same."""
        return sorted({owner for owner in self._view.owners if owner}) if self._view else []

    # -- keeping it current

    async def _follow(self) -> None:
        while True:
            try:
                async with asyncio.timeout(PACE):
                    await self._doubted.wait()
            except TimeoutError:
                pass
            doubted = self._doubted.is_set()
            self._doubted.clear()
            try:
                found = await self._look(everybody=doubted)
            except (MeshError, OSError) as error:
                _log.debug("%s does not say which servers are primaries: %s", self._where, error)
                found = None
            if found is not None:
                await self._take(found)
            if doubted or found is None:
                await asyncio.sleep(AGAIN)

    async def _take(self, found: View) -> None:
        was, self._view = self._view, found
        switched = was is not None and (was.lasts, was.owners) != (found.lasts, found.owners)
        if switched or self._moved:
            self._moved.clear()
            _log.info(
                "the primaries of %s are %s", self._where, ", ".join(f"{host}:{port}" for host, port in self.all())
            )
            await self._on_switch()

    async def _look(self, *, everybody: bool) -> View:
        """Ask the server that was asked last; if that fails, or with ``everybody``, all at once: then the newest view
        counts. Raises ConnectionError when nobody answers."""
        if not everybody and len(self._open) == 1:
            (one,) = self._open
            try:
                found = await self._ask(one)
            except (StoreUnavailable, OSError):
                pass
            else:
                if self._view is not None and found.epoch == self._view.epoch:
                    return found
        asked = dict.fromkeys((*self._url.hosts, *(self._view.others if self._view else ())))
        replies = await self._ask_all(list(asked))
        views = {one: reply for one, reply in replies.items() if isinstance(reply, View)}
        best = max(views, key=lambda one: views[one].epoch, default=None)
        for one in list(self._open):
            if one != best:
                await self._hang_up(one)
        if best is not None:
            return views[best]
        for reply in replies.values():
            if isinstance(reply, ConfigError):
                raise reply
        name = "sentinels" if self._url.kind == "sentinel" else "nodes"
        first = next((str(reply) for reply in replies.values() if str(reply)), "no answer")
        raise ConnectionError(f"none of the {len(asked)} {name} says which servers are primaries ({first})")

    async def _ask_all(self, servers: Sequence[Address]) -> dict[Address, View | BaseException]:
        """The view or error of each server. Once one has answered, a frozen server must not delay a failover."""
        began = time.monotonic()
        asking = [background_task(self._ask(one)) for one in servers]
        try:
            pending = set(asking)
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if pending and any(not task.cancelled() and task.exception() is None for task in done):
                    await asyncio.wait(pending, timeout=max(0.0, began + self._patience - time.monotonic()))
                    break
        finally:
            for task in asking:
                task.cancel()
            replies = await asyncio.gather(*asking, return_exceptions=True)
        return dict(zip(servers, replies, strict=True))

    async def _ask(self, one: Address) -> View:
        connection = self._open.get(one) or self._connect(one)
        self._open[one] = connection
        questions = _QUESTIONS[self._url.kind](self._url.service)
        try:
            if not connection.is_connected:
                began = time.monotonic()
                async with asyncio.timeout(CALL_TIMEOUT):
                    await connection.connect()
                # Enough for another server at this distance to accept a connection and answer.
                self._patience = min(CALL_TIMEOUT, max(PATIENCE, 3 * (time.monotonic() - began)))
            async with asyncio.timeout(self._patience):
                await connection.send_packed_command(connection.pack_commands(questions), check_health=False)
                replies = [await connection.read_response() for _ in questions]
        except BaseException as error:
            await self._hang_up(one)
            if isinstance(error, Exception):
                raise self._refused(error) from error
            raise
        if self._url.kind == "sentinel":
            return _of_sentinel(self._url, replies[0])
        return _of_cluster(self._url, one, *replies)

    def _refused(self, error: Exception) -> Exception:
        if isinstance(error, ConfigError):
            return error
        said = str(error)
        if "No such master" in said:
            return ConfigError(
                f"the sentinels of {self._where} watch no service {self._url.service!r}; their names: redis-cli -p "
                "26379 "
                "SENTINEL MASTERS"
            )
        if "cluster support disabled" in said:
            return ConfigError(f"{self._where} is no Redis Cluster; for a single server use redis://")
        if "unknown command" in said and self._url.kind == "sentinel":
            return ConfigError(
                f"the server at {self._where} is no sentinel; give the addresses of the sentinels (port 26379), or "
                "redis:// for a single server"
            )
        return meaning(error, self._where)

    async def _hang_up(self, one: Address) -> None:
        connection = self._open.pop(one, None)
        if connection is not None:
            await connection.disconnect(nowait=True)

    async def close(self) -> None:
        """Follow them no longer."""
        if self._follower is not None:
            self._follower.cancel()
            await asyncio.wait([self._follower])
        for one in list(self._open):
            await self._hang_up(one)


_QUESTIONS: dict[str, Callable[[str], Sequence[Sequence[str]]]] = {
    "sentinel": lambda service: [("SENTINEL", "MASTER", service)],
    "cluster": lambda _: [("CLUSTER", "SLOTS"), ("CLUSTER", "INFO")],
}


def _of_sentinel(url: TopologyURL, flat: Sequence[Any] | dict[str, Any]) -> View:
    fields = flat if isinstance(flat, dict) else dict(zip(flat[::2], flat[1::2], strict=True))
    return View(int(fields["config-epoch"]), (SLOTS - 1,), (url.reached(str(fields["ip"]), int(fields["port"])),))


def _of_cluster(url: TopologyURL, asked: Address, ranges: Sequence[Any], info: str) -> View:
    """The view of the node ``asked``. An empty host means that of ``asked``; '?' means that the host is unknown."""
    # A proxy that poses as a cluster may report no epoch.
    epoch = int(dict(line.split(":", 1) for line in info.splitlines() if ":" in line).get("cluster_current_epoch", 0))
    lasts: list[int] = []
    owners: list[Address | None] = []
    others: dict[Address, None] = {}
    end, unnamed = -1, False
    for first, last, *nodes in sorted(ranges, key=lambda one: int(one[0])):
        known = [url.reached(str(host or asked[0]), int(port)) for host, port, *_ in nodes]
        if first > end + 1:
            lasts.append(first - 1)
            owners.append(None)
        lasts.append(last)
        unnamed |= known[0][0] == "?"
        owners.append(None if known[0][0] == "?" else known[0])
        others.update(dict.fromkeys(one for one in known if one[0] != "?"))
        end = last
    if end < SLOTS - 1:
        lasts.append(SLOTS - 1)
        owners.append(None)
    return View(epoch, tuple(lasts), tuple(owners), tuple(others), unnamed)
