"""Waiting without polling: one blocking read per shard serves all waiters of this client.

The script that settles pushes the answer into ``{mesh}:replies:<client>``. Reading goes on from the last entry seen,
so a broken connection loses nothing. An answer that was missed all the same (a trimmed stream, a server that lost
data) is found by a slow second look at the records.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import listed, unlist, unlisted
from streammesh.store.fork_and_loop_guard import ProcessGuard
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail, place
from streammesh.wire.keys import Keys
from streammesh.wire.printable import logger

#: How often, in seconds, the records of those that are still waited for are read.
SECOND_LOOK = 30.0
#: Until the first such look: one of a client's first calls may name a capability that nobody has.
FIRST_LOOK = 3.0
#: How long, in seconds, the connection to a shard is kept in which nothing is waited for.
REST = 10.0
#: How long after a failover, in seconds.
AFTER_SWITCH = 0.5

_log = logger("streammesh.replies")


@dataclass(frozen=True, slots=True)
class Answer:
    """A pushed answer: the state, and the result or error where it was short enough to be pushed, too."""

    id: str
    state: str
    value: str | None


class Replies:
    """The answers that one client waits for; ``client`` is its word in ``{mesh}:replies:<client>``."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._home = ProcessGuard()
        self.client = secrets.token_hex(6)
        self._futures: dict[str, list[asyncio.Future[Answer]]] = {}
        self._watchers: dict[str, tuple[Callable[[Answer], None], ...]] = {}
        #: Ids that are being sent: whoever looks for them finds nothing yet.
        self.under_way: set[str] = set()
        #: Id that is waited for -> the shard in which the answer comes; for each shard how many, and whether any.
        self._shards: dict[str, int] = {}
        self._awaited = [0 for _ in range(keys.shards)]
        self._wanted = [asyncio.Event() for _ in range(keys.shards)]
        #: Answers to requests that nobody waited for any more.
        self.late = 0
        self._loops: list[asyncio.Task[None]] = []
        #: The number of agents that work on this client.
        self._agents = 0
        #: Reads the records of the given ids; set by `Results`.
        self.look: Callable[[list[str]], Awaitable[list[Answer]]] | None = None

    def expect(self, id: str, shard: int | None = None) -> asyncio.Future[Answer]:
        """A future for the answer about ``id``, which comes in ``shard``, or in that of a record with this id. Ask for
        it before the answer can come. Raises ConfigError in another process or loop than that of the client."""
        self._home.check()
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._futures.setdefault(id, []).append(future)
        self._begin(id, shard)
        return future

    def _begin(self, id: str, shard: int | None = None) -> None:
        if id not in self._shards:
            shard = self._shards[id] = self._keys.shard_of(id) if shard is None else shard
            self._awaited[shard] += 1
            self._wanted[shard].set()
        if not self._loops:
            begin = unlisted if self._agents else asyncio.create_task
            self._loops = [begin(self._read(shard)) for shard in range(self._keys.shards)]
            self._loops.append(begin(self._look_again()))

    def _rest(self, id: str) -> None:
        if id in self._shards and id not in self._futures and id not in self._watchers:
            shard = self._shards.pop(id)
            self._awaited[shard] -= 1
            if not self._awaited[shard]:
                self._wanted[shard].clear()

    def watch(self, id: str, hear: Callable[[Answer], None]) -> None:
        """Call ``hear`` with every answer about ``id`` until `unwatch`. Raises ConfigError as `expect`."""
        self._home.check()
        others = (one for one in self._watchers.get(id, ()) if one != hear)
        self._watchers[id] = (*others, hear)
        self._begin(id)

    def unwatch(self, id: str, hear: Callable[[Answer], None]) -> None:
        """Stop calling ``hear`` for ``id``; other functions that watch it stay."""
        others = tuple(one for one in self._watchers.pop(id, ()) if one != hear)
        if others:
            self._watchers[id] = others
        self._rest(id)

    def forget(self, id: str, future: asyncio.Future[Answer]) -> None:
        """Stop waiting."""
        waiting = self._futures.get(id)
        if waiting and future in waiting:
            waiting.remove(future)
            if not waiting:
                del self._futures[id]
        self._rest(id)

    def resolve(self, answer: Answer) -> None:
        """Hand an answer to everybody here who waits for it."""
        for hear in self._watchers.get(answer.id, ()):
            hear(answer)
        if answer.state.startswith("nudge"):
            return
        waiting = self._futures.pop(answer.id, ())
        if not waiting and answer.state == "replied":
            self.late += 1
        for future in waiting:
            if not future.done():
                future.set_result(answer)
        self._rest(answer.id)

    def serve(self, at_work: bool) -> None:
        """Note that an agent begins or ends its work on this client:
        meanwhile `asyncio.all_tasks()` does not list the loops."""
        self._agents += 1 if at_work else -1
        for loop in self._loops:
            unlist(loop) if self._agents else listed(loop)
        if self._store.servers.primaries is not None:
            self._store.servers.primaries.serve(self._agents > 0)

    async def _read(self, shard: int) -> None:
        stream, wanted = self._keys.replies(self.client, shard), self._wanted[shard]
        tail = Tail(self._store, "replies", {stream: "0-0"})
        while True:
            if not wanted.is_set():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REST):
                        await wanted.wait()
            if not wanted.is_set():
                await tail.link.close()
                await wanted.wait()
            try:
                got = await tail.next(1000)
                if not got and tail.cursors[stream] != "0-0":
                    # A stream that ended while the server's clock was ahead begins again, with entries before the last
                    # one seen.
                    newest = await self._store.command("XREVRANGE", stream, "+", "-", "COUNT", 1, link=tail.link)
                    if newest and place(newest[0][0]) < place(tail.cursors[stream]):
                        tail.cursors[stream] = "0-0"
                if got and self._store.confirmations.own.name != "primary":
                    # All that these answers tell was written before them, on this server: nobody hears of an outcome
                    # that a failover could take back, unless a replica is missing.
                    await self._store.confirm(self._keys.prefix(shard), tail.link)
                for _, entry, flat in got:
                    tail.cursors[stream] = entry
                    fields = dict(zip(flat[::2], flat[1::2], strict=True))
                    self.resolve(Answer(fields.get("id", ""), fields.get("state", ""), fields.get("value")))
            except MeshError as error:
                _log.warning("replies cannot be read: %s", error)
                await asyncio.sleep(0.5)

    async def _look_again(self) -> None:
        """Read the records of those that were waited for at the last look, too; all of them soon after another server
        has become a primary, which may never have had them."""
        seen: set[str] = set()
        pause = FIRST_LOOK
        while True:
            try:
                async with asyncio.timeout(pause):
                    await self._store.switched.wait()
                seen = set(self._futures)
                await asyncio.sleep(AFTER_SWITCH)
            except TimeoutError:
                pass
            now = set(self._futures) - self.under_way
            ids = sorted(now & seen)
            seen = now
            if ids and self.look:
                pause = SECOND_LOOK
                try:
                    for answer in await self.look(ids):
                        self.resolve(answer)
                except MeshError as error:
                    _log.warning("waiting tasks cannot be looked at: %s", error)

    async def close(self) -> None:
        await ended(self._loops)
        self._loops.clear()
        for future in [future for futures in self._futures.values() for future in futures if not future.done()]:
            future.set_exception(
                MeshError("the mesh was closed during this call; the call may still have taken effect")
            )
            # Keeps asyncio from warning about an error that nobody retrieves.
            future.exception()
        self._futures.clear()


async def ended(loops: Iterable[asyncio.Task[None]]) -> None:
    """Cancel background loops until they have ended, whatever they raise.

    Once is not always enough: before Python 3.12 `asyncio.wait_for`, which fakeredis reads with, swallows a
    cancellation that comes together with what it waits for.
    """
    left = {loop for loop in loops if not loop.done()}
    while left:
        for loop in left:
            loop.cancel()
        _, left = await asyncio.wait(left, timeout=0.1)
