"""The order in which one shard's streams are claimed.

A free slot goes to the priority that holds the fewest slots for its weight, and there to the queue that holds the
fewest. Ties rotate, so that nothing starves even with one slot. A claim takes what it can from each stream in turn, so
it is kept small enough to leave the next busy queue its share. If all busy queues are quick, they take turns instead.

Long tasks can use up a priority's share. Its queues without a slot then keep their turn ahead of lower priorities.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from streammesh.wire.keys import LANES

#: The priority that comes first in a tie: six high, three normal and one low in ten.
PRIORITY_ROTATION = ("high", "high", "normal", "high", "high", "normal", "high", "high", "normal", "low")
WEIGHTS = {lane: PRIORITY_ROTATION.count(lane) for lane in LANES}
_TURNS = [(first, *(lane for lane in LANES if lane != first)) for first in PRIORITY_ROTATION]
#: Up to this many slots, one for each busy priority would cancel out the weights.
FEW_SLOTS = 4
#: A lane, and the start and end of a range of its streams.
_Range = tuple[str, int, int | None]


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
        #: The streams that no claim has found empty since their last entry.
        self._busy: set[str] = set()
        self._turn, self._lane_order = 0, _TURNS[0]
        self._ranges: tuple[_Range, ...] = tuple((lane, 0, None) for lane in self._lane_order)
        self._orders: dict[tuple[_Range, ...], ReadOrder] = {}

    def use(self, sources: Iterable[Source]) -> None:
        """Replace the streams. A new one is served next."""
        places = {stream: at for own in self._lanes.values() for at, stream in enumerate(own)}
        self._sources = {source.stream: source for source in sources}
        self._lanes, self._orders = {}, {}
        for stream in sorted(self._sources, key=lambda stream: places.get(stream, -1)):
            self._lanes.setdefault(self._sources[stream].lane, []).append(stream)
        self._busy = {stream for stream in self._sources if stream in self._busy or stream not in places}

    def peek(self) -> ReadOrder:
        """Return the order for the next claim or read."""
        order = self._orders.get(self._ranges)
        if order is None:
            streams = (stream for lane, start, end in self._ranges for stream in self._lanes.get(lane, ())[start:end])
            order = self._orders[self._ranges] = ReadOrder.of([*self._first, *map(self._sources.__getitem__, streams)])
        return order

    def plan(
        self, held: Mapping[str, int], free: int, read: Sequence[tuple[str, str]], quick: AbstractSet[str] = frozenset()
    ) -> tuple[int, str]:
        """Sort the streams by the slots ``held``. ``read`` are the (stream, entry) pairs that wait for a claim.

        Returns how many of the ``free`` slots to claim, and the stream that will get them if several are busy.
        ``quick`` streams free their slots so soon that exact shares would only cost round trips.
        """
        for stream, _ in read:
            self._busy.add(stream)
        by_lane, without_slot = {}, {}
        for lane, own in self._lanes.items() if held else ():
            if len(held) == 1 and own[-1] in held:
                by_lane[lane], without_slot[lane] = held[own[-1]], len(own) - 1
            elif holders := sorted(filter(held.__contains__, own), key=held.__getitem__):
                by_lane[lane], without_slot[lane] = sum(map(held.__getitem__, holders)), len(own) - len(holders)
                if own[-len(holders) :] != holders:
                    own[:], self._orders = [stream for stream in own if stream not in held] + holders, {}
        if len(self._lanes) > 1:
            turn = _TURNS[self._turn]
            # With few slots, a priority counts as holding one outside its turn. Otherwise each would always keep one.
            least = dict.fromkeys(turn[1:], 1) if free + sum(held.values()) <= FEW_SLOTS else {}
            counted = least | by_lane
            self._lane_order = tuple(sorted(turn, key=lambda lane: counted.get(lane, 0) / WEIGHTS[lane]))
            self._ranges = tuple(self._split_lanes(without_slot))
        return self._share(held, by_lane, free) if len(self._busy) > 1 and not self._busy <= quick else (free, "")

    def _split_lanes(self, without_slot: Mapping[str, int]) -> Iterator[_Range]:
        turn, starts = _TURNS[self._turn], dict[str, int]()
        for lane in self._lane_order:
            for other in turn[: turn.index(lane)]:
                if other not in starts and WEIGHTS[other] > WEIGHTS[lane]:
                    starts[other] = without_slot[other]
                    yield other, 0, starts[other]
            yield lane, starts.setdefault(lane, 0), None

    def _share(self, held: Mapping[str, int], by_lane: Mapping[str, int], free: int) -> tuple[int, str]:
        busy = {lane: [*filter(self._busy.__contains__, self._lanes.get(lane, ()))] for lane in self._lane_order}
        lanes = [lane for lane in busy if busy[lane]]
        if not lanes:
            return free, ""
        slots = free + sum(by_lane.get(lane, 0) for lane in lanes)
        due = math.ceil(slots * WEIGHTS[lanes[0]] / sum(map(WEIGHTS.__getitem__, lanes)))
        count, (first, *others) = min(free, due - by_lane.get(lanes[0], 0)), busy[lanes[0]]
        if others:
            # An exact share among many quick queues would cost a round trip for each task.
            count = min(count, math.ceil((count + held.get(others[0], 0) - held.get(first, 0)) / 2))
        return max(1, count), first

    def advance(self, last: str, *, filled: bool) -> None:
        """Record a claim whose last entry came from the stream ``last``. It is ``filled`` if it got all it asked."""
        self._turn = (self._turn + 1) % len(_TURNS)
        source = self._sources.get(last)
        if not filled:
            self._busy.clear()
        elif source:
            self._busy.add(last)
            if len(self._busy) > 1:
                # The claim went past the earlier streams, so they are empty now.
                streams = self.peek().streams
                self._busy.difference_update(streams[: streams.index(last)])
        # A claim that was not filled has left nobody waiting, and a new order would have to be built and encoded.
        if filled and source and (own := self._lanes[source.lane])[-1] != last:
            own.remove(last)
            own.append(last)
            self._orders = {}
