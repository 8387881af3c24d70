"""The order in which one shard's streams are claimed.

The priority that comes first rotates by weight, so that none starves. Within a priority, the stream that has had the
fewest claimed entries comes first. A stream earns no credit while it is empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from streammesh.wire.keys import LANES

#: The priority that comes first in successive claims: six high, three normal and one low in ten.
PRIORITY_ROTATION = ("high", "high", "normal", "high", "high", "normal", "high", "high", "normal", "low")


class Source(NamedTuple):
    """A stream. ``name`` is its capability or workflow, or ''. ``about`` and ``tag`` are its `task_claim` arguments."""

    stream: str
    name: str
    about: str
    tag: str
    lane: str = "normal"


@dataclass(frozen=True, slots=True)
class ReadOrder:
    """The streams for one claim, with their script arguments and capabilities ('' for the inbox)."""

    streams: tuple[str, ...]
    about: tuple[str, ...]
    capabilities: tuple[str, ...]

    @staticmethod
    def of(sources: Sequence[Source]) -> ReadOrder:
        about = tuple(argument for source in sources for argument in (source.about, source.tag))
        return ReadOrder(tuple(source.stream for source in sources), about, tuple(source.name for source in sources))

    def only(self, streams: Iterable[str]) -> ReadOrder:
        """Return the part of this order that has ``streams``."""
        places = sorted(map(self.streams.index, set(streams)))
        return ReadOrder(
            tuple(self.streams[at] for at in places),
            tuple(argument for at in places for argument in self.about[2 * at : 2 * at + 2]),
            tuple(self.capabilities[at] for at in places),
        )


class ClaimOrder:
    """The order for one shard. The streams in ``first`` precede all others."""

    def __init__(self, first: Sequence[Source]) -> None:
        self._first = first
        self._sources: dict[str, Source] = {}
        #: The streams of each lane, in order.
        self._lanes: dict[str, list[str]] = {}
        #: The lanes with several streams, and the entries that each stream is charged with.
        self._shared: list[list[str]] = []
        self._claimed: dict[str, int] = {}
        self._turn = 0
        #: By the lane that comes first.
        self._orders: dict[str, ReadOrder] = {}

    def use(self, sources: Iterable[Source]) -> None:
        """Replace the streams. A new one is served next."""
        least = {lane: self._claimed[own[0]] for lane, own in self._lanes.items()}
        self._sources = {source.stream: source for source in sources}
        self._lanes, claimed = {}, {}
        for stream, source in self._sources.items():
            self._lanes.setdefault(source.lane, []).append(stream)
            claimed[stream] = self._claimed.get(stream, least.get(source.lane, 0) - 1)
        for own in self._lanes.values():
            own.sort(key=claimed.__getitem__)
        self._shared = [own for own in self._lanes.values() if len(own) > 1]
        self._claimed, self._orders = claimed, {}

    def peek(self) -> ReadOrder:
        """Return the order for the next claim or read."""
        first = PRIORITY_ROTATION[self._turn] if len(self._lanes) > 1 else "normal"
        order = self._orders.get(first)
        if order is None:
            lanes = (self._lanes.get(lane, ()) for lane in (first, *(other for other in LANES if other != first)))
            sources = (self._sources[stream] for own in lanes for stream in own)
            order = self._orders[first] = ReadOrder.of([*self._first, *sources])
        return order

    def advance(self, streams: Iterable[str]) -> None:
        """Record a claim. ``streams`` has the stream of each entry that it got."""
        self._turn = (self._turn + 1) % len(PRIORITY_ROTATION)
        if not self._shared:
            return
        # For a small claim, creating a Counter would cost more than the rest of this method.
        counts: dict[str, int] = {}
        for stream in streams:
            counts[stream] = counts.get(stream, 0) + 1
        claimed = self._claimed
        for own in self._shared:
            if counts.keys().isdisjoint(own):
                continue
            reached = own.copy()
            while reached[-1] not in counts:
                reached.pop()
            # The claim went past the earlier streams, so they are empty now.
            level = claimed[reached[-1]]
            for stream in reached:
                claimed[stream] = max(level, claimed[stream] + counts[stream]) if stream in counts else level
            ordered = sorted(own, key=claimed.__getitem__)
            if ordered != own:
                own[:], self._orders = ordered, {}
