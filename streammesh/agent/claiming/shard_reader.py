"""The blocking read of an agent in one shard: one connection for all claim loops there.

One of the loops that wait does the read for all of them; when it ends, all of them look what it has brought. A loop
that comes later ends it, and the next read is for that one as well.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import unlisted
from streammesh.store.reply_listener import ended
from streammesh.store.store import BLOCK
from streammesh.wire.keys import GROUP

__all__ = ["ShardReader"]


#: How long, in seconds, a read waits for loops that are still busy with what the last one brought: a loop that comes
#: later has to end it, which costs two calls more.
GATHER = 0.1
#: The longest read, in seconds, on a server without CLIENT UNBLOCK. Other loops have to wait until it ends.
SHORT_BLOCK = 0.25


@dataclass(slots=True, eq=False)
class _Waiting:
    """The claim loop ``who`` waits for entries of ``streams``, while it ``wants`` any."""

    who: object
    streams: Sequence[str]
    wants: Callable[[], bool]
    entries: list[tuple[str, str]] = field(default_factory=list)
    error: MeshError | None = None
    over: bool = False


class ShardReader:
    """Reads for the claim loops of the agent ``me`` in one shard."""

    def __init__(self, mesh: Mesh, me: str, shard: int) -> None:
        self._store = mesh.store
        self._me = me
        self._prefix = mesh.keys.prefix(shard)
        self.link = mesh.store.link(f"read-{shard}", mesh.keys.owner(me))
        self._waiting: list[_Waiting] = []
        #: Loops that the last read served and that do not wait again yet, and whether there are none.
        self._expected: set[object] = set()
        self._complete = asyncio.Event()
        #: Those for whom a read is under way, and what is set when it ends.
        self._served: list[_Waiting] | None = None
        self._end = asyncio.Event()
        #: The end of the read that is to be ended, and the task that does so.
        self._stopped = self._end
        self._stopper: asyncio.Task[None] | None = None

    async def read(self, who: object, streams: Sequence[str], wants: Callable[[], bool]) -> list[tuple[str, str]]:
        """For the loop ``who``: the next (stream, entry) of ``streams``, one of each at most; none when BLOCK has
        passed, and where it ``wants`` none any more. Raises MeshError."""
        one = _Waiting(who, streams, wants)
        self._waiting.append(one)
        self._expected.discard(who)
        if not self._expected:
            self._complete.set()
        try:
            while not one.over:
                if self._served is None:
                    await self._lead()
                    continue
                if self._served and one not in self._served:
                    self.stop()
                await self._end.wait()
        finally:
            self._waiting = [other for other in self._waiting if other is not one]
        if one.error is not None:
            raise one.error
        return one.entries

    async def _lead(self) -> None:
        """Read once for all that wait."""
        self._served, self._end = [], asyncio.Event()
        try:
            if self._expected:
                self._complete.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(GATHER):
                        await self._complete.wait()
            if self.link.client_id is None:
                await self._store.identify(self.link, self._prefix)
            self._served = list(self._waiting)
            streams = [stream for one in self._served if one.wants() for stream in one.streams]
            if streams:
                await self._read(streams)
        except MeshError as error:
            self._served = self._served or list(self._waiting)
            for one in self._served:
                one.error = error
        finally:
            for one in self._served:
                one.over = True
            # At once: the next read may begin before they all have gone on.
            self._waiting = [one for one in self._waiting if one not in self._served]
            self._expected = {one.who for one in self._served}
            self._served = None
            self._end.set()

    async def _read(self, streams: Sequence[str]) -> None:
        block = BLOCK if self._store.can_unblock else SHORT_BLOCK
        words = ["XREADGROUP", "GROUP", GROUP, self._me, "COUNT", 1, "BLOCK", int(block * 1000), "STREAMS"]
        got = await self._store.command(*words, *streams, *([">"] * len(streams)), link=self.link, timeout=BLOCK + 3)
        for stream, entries in got or ():
            for one in self._served or ():
                if stream in one.streams:
                    one.entries += [(stream, entry) for entry, _ in entries]

    def stop(self) -> None:
        """End the read that is under way, if any. Returns at once."""
        if self._served is None:
            return
        self._stopped = self._end
        if self._stopper is None or self._stopper.done():
            self._stopper = unlisted(self._unblock())

    async def _unblock(self) -> None:
        # An UNBLOCK that overtakes a read that is just being sent misses it, hence more than one.
        while self._store.can_unblock and not self._stopped.is_set():
            try:
                await self._store.unblock(self.link)
            except MeshError:
                return
            await asyncio.sleep(0.02)

    async def close(self) -> None:
        """End no reads any more."""
        await ended([self._stopper] if self._stopper is not None else [])
