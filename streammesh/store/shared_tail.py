"""One blocking read for many readers of the streams in one shard.

Each reader has its own `Tail`, and only gets entries while it waits, so a slow reader holds nothing up. To join a read
that is in progress, a reader adds an entry to the stream ``bell``. Clients lack the permission for CLIENT UNBLOCK.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import background_task
from streammesh.store.store import LONGEST_READ_S, Store
from streammesh.store.stream_tail import Entry, Tail, place, read_after

PAGE, BELL_TTL_MS = 100, 10_000


class SharedTail:
    """Serves the ``tails``, which follow one stream each, on the connection ``link``."""

    def __init__(self, store: Store, role: str, bell: str) -> None:
        self.link = store.link(role)
        self.tails: set[Tail] = set()
        #: The task of the reads, and the latest one that interrupts a read.
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self._store, self._bell = store, bell
        self._waiting: dict[Tail, tuple[str, asyncio.Future[list[Entry]]]] = {}
        #: The cursors and the number of the current read, and the number of the last interrupted read.
        self._reading: dict[str, str] = {}
        self._turn = self._rung = 0

    async def next(self, tail: Tail, seconds: float) -> list[Entry]:
        """Do the same as `Tail.next`."""
        ((stream, cursor),) = tail.cursors.items()
        if place(cursor) < place(self._reading.get(stream, cursor)) and tail.is_checked([stream]):
            # Catch up without taking the others back. If the cursor's entry is missing, the tail may have to rewind.
            stored = await self._store.command("XRANGE", stream, cursor, "+", "COUNT", 1 + PAGE)
            if len(stored) > 1 and stored[0][0] == cursor:
                return tail.remember(stream, stored[1:])
        found: asyncio.Future[list[Entry]] = asyncio.get_running_loop().create_future()
        self._waiting[tail] = (stream, found)
        if "read" not in self.tasks or self.tasks["read"].done():
            self._rung, self.tasks["read"] = self._turn, background_task(self._serve())
        elif self._rung != self._turn and not self._covers(tail, stream):
            self._rung, self.tasks["ring"] = self._turn, background_task(self._ring(self._turn))
        timer = found.get_loop().call_later(seconds, self.answer, tail, [])
        try:
            return await found
        finally:
            timer.cancel()
            self._waiting.pop(tail, None)

    def answer(self, tail: Tail, outcome: list[Entry] | Exception) -> None:
        """End the wait of ``tail``, if it has one."""
        if tail in self._waiting and not (found := self._waiting.pop(tail)[1]).done():
            found.set_exception(outcome) if isinstance(outcome, Exception) else found.set_result(outcome)

    def _covers(self, tail: Tail, stream: str) -> bool:
        start = self._reading.get(stream)
        return start is not None and tail.is_checked([stream]) and place(start) <= place(tail.cursors[stream])

    async def _ring(self, turn: int) -> None:
        # If Redis refuses writes, the read soon ends by itself.
        with suppress(MeshError, TimeoutError):
            async with asyncio.timeout(LONGEST_READ_S):
                entry = ("XADD", self._bell, "MAXLEN", 1, f"{turn}-1", "state", "nudge")
                await self._store.commands([entry, ("PEXPIRE", self._bell, BELL_TTL_MS)])

    async def _serve(self) -> None:
        while self._waiting:
            try:
                await self._read()
            except Exception as error:
                self._reading = {}
                for tail, (stream, _) in list(self._waiting.items()):
                    if "WRONGTYPE" not in str(error) or f" {stream} " in str(error):
                        self.answer(tail, error)

    async def _read(self) -> None:
        self._turn += 1
        for tail, (stream, _) in list(self._waiting.items()):
            await tail.check([stream])
        wanted = [(stream, tail.cursors[stream]) for tail, (stream, _) in self._waiting.items()]
        # Of several cursors in one stream, the smallest comes last and stays.
        self._reading.update(sorted(wanted, key=lambda pair: place(pair[1]), reverse=True))
        cursors = {self._bell: f"{self._turn}-0"} | self._reading
        reply = dict(await read_after(self._store, self.link, cursors, PAGE, LONGEST_READ_S))
        unwanted = reply.keys() - {stream for stream, _ in self._waiting.values()}
        for tail, (stream, _) in list(self._waiting.items()):
            new = [entry for entry in reply.get(stream, ()) if place(entry[0]) > place(tail.cursors[stream])]
            if new and self._covers(tail, stream):
                self.answer(tail, tail.remember(stream, new))
        # A stream stays in the read while its reader keeps up, so that the reader can return without the bell.
        followed = {stream for tail in self.tails for stream in tail.cursors} - unwanted
        cursors |= {stream: entries[-1][0] for stream, entries in reply.items() if entries}
        self._reading = {stream: cursors[stream] for stream in followed & cursors.keys()}
