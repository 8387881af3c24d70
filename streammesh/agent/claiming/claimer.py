"""The claim loops of one kind of work: they claim entries, and hand back entries that have not begun.

One loop per shard claims: while there is a backlog it asks the script for as many entries as slots are free, else it
blocks in a read and passes the entries that it gets to the same script.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

from streammesh.agent.claiming.claimed_entry import Claim, RunClaim, TaskClaim
from streammesh.agent.claiming.dead_letter_log import log_dead
from streammesh.agent.claiming.outcome import Release
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.shard_reader import ShardReader
from streammesh.agent.claiming.streams import MailStreams, ReadOrder, RunStreams, TaskStreams
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError
from streammesh.store.link import ServerLinks
from streammesh.store.store import BLOCK
from streammesh.tasks.record import POISON
from streammesh.wire.retention import TASK_RETENTION

__all__ = ["Claimer"]


#: The most entries of one claim: small enough that the next one is under way while these run.
CLAIM = 128

_log = logging.getLogger("streammesh.agent")


class Claimer:
    """Claims for the agent ``me`` from ``lanes`` into the slots of ``settler``; ``start`` begins the work on a fresh
    task or run, ``hear`` that on a message (None: ``start`` does). ``due`` gets the seconds until a limit lets more
    tasks begin. ``readers`` has the blocking read of each shard, ``links`` are the connections for claims.
    """

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        lanes: TaskStreams | RunStreams | MailStreams,
        settler: Settler,
        readers: Sequence[ShardReader],
        links: ServerLinks,
        lease: float,
        start: Callable[[Any], None],
        hear: Callable[[Any], None] | None = None,
        due: Callable[[float], None] | None = None,
    ) -> None:
        self.mesh = mesh
        self.me = me
        self.lanes = lanes
        self.settler = settler
        self.slots = settler.slots
        self.lease = lease
        self.start = start
        self.hear = hear or start
        self.due = due
        self.links = links
        self.shards = [ShardClaimer(self, shard, reader) for shard, reader in enumerate(readers)]

    # -- which streams

    def pause(self, paused: frozenset[str]) -> None:
        """Claim nothing new of the capabilities in ``paused``; claim from all others."""
        if self.lanes.pause(paused):
            self.wake()

    async def find_lanes(self) -> None:
        """Find the lanes that are in use by now."""
        for shard in range(len(self.shards)):
            for lane, streams in self.lanes.missing(shard):
                if await self.mesh.store.command("EXISTS", *(stream for stream, _ in streams)):
                    await self._open_lane(shard, lane, streams)

    def missing(self, shard: int) -> list[str]:
        """The streams of lanes that are not in use yet."""
        return [stream for _, streams in self.lanes.missing(shard) for stream, _ in streams]

    async def open_lanes(self, shard: int, appeared: Collection[str]) -> None:
        """Serve the lanes of which a stream has appeared."""
        for lane, streams in self.lanes.missing(shard):
            if any(stream in appeared for stream, _ in streams):
                await self._open_lane(shard, lane, streams)

    async def _open_lane(self, shard: int, lane: str, streams: Sequence[tuple[str, str]]) -> None:
        await self.mesh.registry.open_streams(shard, streams, self.me)
        self.lanes.add(shard, lane)
        self.wake(shard)

    def take_over(self, shard: int, orphans: Sequence[tuple[str, str]], vanished: frozenset[str] = frozenset()) -> None:
        """Claim from these dead consumers before anything new;
        from those in ``vanished`` without waiting for a lease.
        """
        # An agent that was thought dead takes over nothing from itself: it holds those entries already.
        one = self.shards[shard]
        one.orphans, one.vanished = [orphan for orphan in orphans if orphan[1] != self.me], vanished
        if one.orphans:
            self.wake(shard)

    # -- the loops

    async def loop(self, shard: int) -> None:
        """Claim until draining. Supervised by the agent: after an error the loop starts again."""
        await self.shards[shard].loop()

    def wake(self, shard: int | None = None) -> None:
        """Make the claim loops check again, even if they are blocked in a read."""
        for one in self.shards if shard is None else (self.shards[shard],):
            one.look = True
        self.slots.changed.set()
        for one in self.shards if shard is None else (self.shards[shard],):
            if one.reading:
                one.reader.stop()

    async def hand_back(self) -> None:
        """Hand back at once all entries that were read and not begun; this costs no attempt."""
        for one in self.shards:
            while one.backlog:
                before = len(one.backlog)
                await one.hand_back()
                if len(one.backlog) >= before:
                    break

    async def close(self) -> None:
        """Wake no loops any more; outcomes that are not settled by now stay unsettled."""
        for one in self.shards:
            await one.reader.close()
        await self.settler.close()

    # -- for the heartbeat

    def ticked(self) -> float:
        """The monotonic time at which the claim loop that is furthest behind last moved."""
        return math.inf if self.slots.draining else min(one.moved for one in self.shards)

    def under_way(self, shard: int) -> float:
        """The seconds for which a claim has been under way: its entries are held before this agent knows them."""
        asked = self.shards[shard].asked
        return time.monotonic() - asked if asked else 0.0

    def snapshot(self, shard: int) -> tuple[list[str], list[str], list[tuple[int, str, str, int]]]:
        """(streams, first words of their raw ids, held) for the heartbeat's thread."""
        streams, raws = self.lanes.streams(shard)
        index = {stream: at for at, stream in enumerate(streams, 2)}
        mine = [one for one in list(self.settler.held.values()) if one.shard == shard and one.stream in index]
        return streams, raws, [(index[one.stream], one.entry, one.id, one.attempt) for one in mine]


class ShardClaimer:
    """The claim loop of one shard."""

    def __init__(self, claimer: Claimer, shard: int, reader: ShardReader) -> None:
        self._all = claimer
        self._shard = shard
        self._slots = claimer.slots
        self._settler = claimer.settler
        self._prefix = claimer.mesh.keys.prefix(shard)
        self.reader = reader
        #: (stream, entry) of entries that were read, or left over from a claim, and have not begun.
        self.backlog: list[tuple[str, str]] = []
        #: (stream, consumer) of dead agents, and those agents whose leases need not end first.
        self.orphans: list[tuple[str, str]] = []
        self.vanished: frozenset[str] = frozenset()
        #: Whether to ask for entries before blocking in a read; whether it is blocked in one.
        self.look, self.reading = True, False
        #: Whether tasks wait until a limit has new tokens.
        self.limited = False
        #: When it last moved, and since when a claim is under way; 0.0 where none is. Monotonic.
        self.tick, self.asked = time.monotonic(), 0.0
        #: Why the last read was interrupted, and when that was logged.
        self._said, self._said_at = "", 0.0

    @property
    def moved(self) -> float:
        """When the loop last moved, or called a server: one that is away is no standstill."""
        read = self.reader.link.used if self.reading else 0.0
        return max(self.tick, read, self._all.links.used.get(self._prefix, 0.0))

    async def loop(self) -> None:
        """Claim until draining."""
        slots, settler, shard = self._slots, self._settler, self._shard
        while not self._slots.draining:
            self.tick = time.monotonic()
            if slots.full and await self.hand_back():
                # Its read got an entry when another shard had taken the last slot: an agent with a free slot should
                # have it.
                continue
            if slots.free <= 0 or settler.behind(shard):
                # The wait for a handler may take as long as the handler does: it is no standstill.
                self.tick = math.inf
                slots.changed.clear()
                await slots.changed.wait()
                continue
            if not self.look:
                settler.empty[shard] = not self.limited
                self.reading = True
                settler.look()
                try:
                    found = await self._read()
                finally:
                    self.reading = False
                if not found:
                    continue
            settler.empty[shard] = False
            # Reads reserve no slot, otherwise shards would take turns of BLOCK seconds for a single one.
            self.look = slots.free <= 0
            if slots.free > 0 and await self._claim(min(slots.free, CLAIM)):
                self.look = True
            if slots.full and any(one.reading for one in self._all.shards):
                self._all.wake()
        settler.empty[shard] = True

    async def _read(self) -> bool:
        """Block until an entry comes, or BLOCK has passed, or `wake` is called; True when a claim may find
        something."""
        streams = self._all.lanes.peek(self._shard).streams
        if self.look or self._slots.draining:
            return self.look
        if not streams:
            # The one capability of a batch is paused. Who resumes it wakes this loop.
            self._slots.changed.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._slots.changed.wait(), BLOCK)
            return self.look
        try:
            entries = await self.reader.read(self, streams, lambda: not (self.look or self._slots.draining))
        except Forbidden:
            raise
        except MeshError as error:
            # NOGROUP or UNBLOCKED: the stream was deleted during the read. The claim script creates it again, and logs
            # that.
            if str(error) != self._said or time.monotonic() - self._said_at > 60.0:
                _log.warning("agent=%s read interrupted: %s", self._all.me, error)
                self._said, self._said_at = str(error), time.monotonic()
            self.look = True
            await asyncio.sleep(0.05)
            return True
        self.backlog += entries
        if not entries and not self._all.mesh.store.genuine:
            # fakeredis wakes a counted blocking read without an entry.
            self.look = True
        return self.look or bool(self.backlog)

    async def _claim(self, count: int) -> bool:
        """Claim up to ``count`` entries; True when there may be more at once."""
        order = self._all.lanes.peek(self._shard)
        given = [one for one in self.backlog if one[0] in order.streams][:count]
        orphans = [(stream, consumer) for stream, consumer in self.orphans if stream in order.streams]
        self._slots.reserve(count)
        taken = skipped = 0
        try:
            items, skipped = await self._ask(order, count, given, orphans)
            taken = len(items)
        finally:
            self._slots.fill(count, taken)
        if taken:
            # Reads and empty claims use no turn. They recur in a pattern, which would skip the same lane every round.
            self._all.lanes.order(self._shard)
        for held in self._hold(order, items):
            if self._slots.draining and held.id:
                self._settler.settle(held, Release())
                self._slots.release()
            else:
                (self._all.start if held.id else self._all.hear)(held)
        if taken < count or not orphans:  # the next sweep names the consumers of paused streams again
            self.orphans = []
        return taken + skipped >= count or bool(self.backlog) or bool(self.orphans)

    async def hand_back(self) -> bool:
        """Hand back all entries that were read and not begun; False when there were none."""
        # Entries of the inbox stay: they are for no other agent.
        own = self._all.lanes.own(self._shard)
        if all(stream == own for stream, _ in self.backlog):
            return False
        order = self._all.lanes.peek(self._shard)
        given = [one for one in self.backlog if one[0] in order.streams and one[0] != own]
        items, _ = await self._ask(order, len(given), given, [])
        for held in self._hold(order, items):
            self._settler.settle(held, Release())
        return True

    async def _ask(
        self, order: ReadOrder, count: int, given: list[tuple[str, str]], orphans: list[tuple[str, str]]
    ) -> tuple[list[Any], int]:
        """Ask the script for ``given`` and more, ``count`` in all, first from the ``orphans``. Returns entries, and how
        many it settled itself."""
        index = {stream: at for at, stream in enumerate(order.streams, 2)}
        # Entries of capabilities that are paused by now are left to the heartbeat, which hands them back: kept, they
        # would make this loop spin.
        self.backlog = [one for one in self.backlog if one[0] in index and one not in given]
        me, lease = self._all.me, int(self._all.lease * 1000)
        args: list[Any] = [me, count, lease, int(TASK_RETENTION * 1000), POISON, len(given)]
        for stream, entry in given:
            args += (index[stream], entry)
        args.append(len(orphans))
        for stream, consumer in orphans:
            args += (-index[stream] if consumer in self.vanished else index[stream], consumer)
        keys = self._all.mesh.keys
        args += (*order.about, keys.shards)
        try:
            self.asked = time.monotonic()
            items, skipped, over, opens, letters = await self._all.mesh.store.run(
                "task_claim", [self._prefix, *order.streams], args, self._all.links
            )
        finally:
            self.asked = 0.0
        for letter in letters:
            log_dead(me, *letter)
        self.limited = opens != ""
        if self.limited and self._all.due is not None:
            self._all.due(int(opens) / 1000)
        # Entries that were too much for one reply come next.
        self.backlog = [(order.streams[over[i] - 2], over[i + 1]) for i in range(0, len(over), 2)] + self.backlog
        return items, skipped

    def _hold(self, order: ReadOrder, items: list[Any]) -> list[Claim]:
        """Entries of the script's reply, held from now on."""
        claims = []
        for at, entry, id, attempt, failures, deaths, flat, *read in items:
            stream = order.streams[at - 2]
            if id.startswith("run "):
                journal, length = ([], flat) if isinstance(flat, int) else (flat, 0)
                held: Claim = RunClaim(
                    self._shard,
                    stream,
                    entry,
                    id,
                    attempt,
                    order.capabilities[at - 2],
                    {},
                    flow=failures,
                    journal=journal,
                    length=length,
                    deaths=deaths,
                    read=read[0],
                    rested=read[1],
                )
            else:
                fields = dict(zip(flat[::2], flat[1::2], strict=True))
                capability = order.capabilities[at - 2] or fields.get("capability", "")
                if id:
                    claim = TaskClaim(self._shard, stream, entry, id, attempt, capability, fields)
                    claim.failures, claim.deaths = failures, deaths
                    held = claim.decode(self._all.me)
                else:
                    held = Claim(self._shard, stream, entry, id, attempt, capability, fields)
            self._settler.hold(held)
            claims.append(held)
        return claims
