"""A blocking stream read that all claim loops of a shard share, so that they need only one connection.

The first waiting loop leads the read on behalf of all. A loop that arrives later interrupts the read, and the next read
includes its streams.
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
from streammesh.store.store import LONGEST_READ_S
from streammesh.wire.keys import GROUP

#: How long a read waits for loops that are still processing the last one. Interrupting a read costs two more calls.
GATHER_WAIT_S = 0.1
#: The longest read on a server without CLIENT UNBLOCK, where other loops must wait for it to finish.
SHORT_BLOCK_S = 0.25


@dataclass(slots=True, eq=False)
class _Waiter:
    """A claim loop that waits for entries of ``streams`` for as long as ``wants()`` is true."""

    owner: object
    streams: Sequence[str]
    wants: Callable[[], bool]
    entries: list[tuple[str, str]] = field(default_factory=list)
    error: MeshError | None = None
    done: bool = False


class ShardReader:
    """Reads for the claim loops of the agent ``me`` in one shard."""

    def __init__(self, mesh: Mesh, me: str, shard: int) -> None:
        self._store = mesh.store
        self._me = me
        self._prefix = mesh.keys.prefix(shard)
        self.link = mesh.store.link(f"read-{shard}", mesh.keys.owner(me))
        self._waiting: list[_Waiter] = []
        #: Loops from the last read that have not come back yet. `_complete` is set once they all have.
        self._expected_owners: set[object] = set()
        self._complete = asyncio.Event()
        #: The waiters of the read in progress, and the event that is set when it finishes.
        self._served: list[_Waiter] | None = None
        self._end = asyncio.Event()
        #: The end event of the read to interrupt, and the task that interrupts it.
        self._stopped = self._end
        self._stopper: asyncio.Task[None] | None = None

    async def read(self, owner: object, streams: Sequence[str], wants: Callable[[], bool]) -> list[tuple[str, str]]:
        """Return at most one new (stream, entry) per stream. Raises MeshError.

        The result is empty after LONGEST_READ_S seconds, or once ``wants()`` is false.
        """
        waiter = _Waiter(owner, streams, wants)
        self._waiting.append(waiter)
        self._expected_owners.discard(owner)
        if not self._expected_owners:
            self._complete.set()
        try:
            while not waiter.done:
                if self._served is None:
                    await self._lead()
                    continue
                if self._served and waiter not in self._served:
                    self.stop()
                await self._end.wait()
        finally:
            self._waiting = [other for other in self._waiting if other is not waiter]
        if waiter.error is not None:
            raise waiter.error
        return waiter.entries

    async def _lead(self) -> None:
        """Perform one read for all waiters."""
        self._served, self._end = [], asyncio.Event()
        try:
            if self._expected_owners:
                self._complete.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(GATHER_WAIT_S):
                        await self._complete.wait()
            if self.link.client_id is None:
                await self._store.identify(self.link, self._prefix)
            self._served = list(self._waiting)
            streams = [stream for waiter in self._served if waiter.wants() for stream in waiter.streams]
            if streams:
                await self._read(streams)
        except MeshError as error:
            self._served = self._served or list(self._waiting)
            for waiter in self._served:
                waiter.error = error
        finally:
            for waiter in self._served:
                waiter.done = True
            # Remove them now, because the next read may start before they have all resumed.
            self._waiting = [waiter for waiter in self._waiting if waiter not in self._served]
            self._expected_owners = {waiter.owner for waiter in self._served}
            self._served = None
            self._end.set()

    async def _read(self, streams: Sequence[str]) -> None:
        block = LONGEST_READ_S if self._store.can_unblock else SHORT_BLOCK_S
        command = ["XREADGROUP", "GROUP", GROUP, self._me, "COUNT", 1, "BLOCK", int(block * 1000), "STREAMS"]
        reply = await self._store.command(
            *command, *streams, *([">"] * len(streams)), link=self.link, timeout=LONGEST_READ_S + 3
        )
        for stream, entries in reply or ():
            for waiter in self._served or ():
                if stream in waiter.streams:
                    waiter.entries += [(stream, entry) for entry, _ in entries]

    def stop(self) -> None:
        """Interrupt the read in progress, if any, without waiting."""
        if self._served is None:
            return
        self._stopped = self._end
        if self._stopper is None or self._stopper.done():
            self._stopper = unlisted(self._unblock())

    async def _unblock(self) -> None:
        # Repeat, because an UNBLOCK that arrives before the read has no effect.
        while self._store.can_unblock and not self._stopped.is_set():
            try:
                await self._store.unblock(self.link)
            except MeshError:
                return
            await asyncio.sleep(0.02)

    async def close(self) -> None:
        """Cancel any pending interruption."""
        await ended([self._stopper] if self._stopper is not None else [])
