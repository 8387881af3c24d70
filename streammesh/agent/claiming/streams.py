"""The streams that an agent reads, and the order in which it claims from them.

Each capability has one stream per priority level ("lane"), and the agent's inbox precedes them all. The first priority
and capability rotate by weight between claims, so that none starves. Messages have a separate stream and slots, so that
a busy agent still handles them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, cycle, product, repeat
from typing import TypeVar

from streammesh.wire.keys import LANES, Keys
from streammesh.wire.names import raw_tag

#: The priority that comes first in successive claims: six high, three normal and one low in ten.
PRIORITY_ROTATION = ("high", "high", "normal", "high", "high", "normal", "high", "high", "normal", "low")
#: A rotation is cached only up to this many names, because its size is quadratic.
MAX_CACHED_NAMES = 32


@dataclass(frozen=True, slots=True)
class ReadOrder:
    """The streams for one claim, with their script arguments and capabilities ('' for the inbox)."""

    streams: tuple[str, ...]
    about: tuple[str, ...]
    capabilities: tuple[str, ...]


_Item = TypeVar("_Item")


class _OrderRotation:
    """The endless sequence of a shard's read orders, built lazily."""

    def __init__(self, round: Callable[[int], Iterator[ReadOrder]], shard: int, names: int) -> None:
        self._orders = (
            cycle(round(shard)) if names <= MAX_CACHED_NAMES else chain.from_iterable(map(round, repeat(shard)))
        )
        self._current: ReadOrder | None = None

    def peek(self) -> ReadOrder:
        if self._current is None:
            self._current = next(self._orders)
        return self._current

    def take(self) -> ReadOrder:
        order, self._current = self.peek(), None
        return order


def _rotated(items: Sequence[_Item], shift: int) -> list[_Item]:
    """Return ``items`` rotated left by ``shift``."""
    return [*items[shift:], *items[:shift]]


def _tags(streams: Sequence[str], shard: int) -> list[str]:
    """Return the prefix of the IDs that are generated for raw entries in each stream."""
    return [raw_tag(stream, shard) for stream in streams]


class TaskStreams:
    """The task streams of the agent ``me``, by shard. With ``inbox``, they include its addressed tasks."""

    def __init__(self, keys: Keys, me: str, capabilities: Sequence[str], inbox: bool = True) -> None:
        self._keys = keys
        self._me = me
        self._inbox = inbox
        self._capabilities = tuple(capabilities)
        self._used = [{"normal"} for _ in range(keys.shards)]
        self._rotations: list[_OrderRotation | None] = [None for _ in range(keys.shards)]
        #: Withdrawn capabilities, whose pending entries are still renewed.
        self.closed: set[str] = set()
        #: Capabilities from which nothing new is claimed.
        self.paused: frozenset[str] = frozenset()

    def own(self, shard: int) -> str:
        """Return the agent's private stream, whose entries are never handed back."""
        return self._keys.inbox(self._me, shard) if self._inbox else ""

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        """Return every stream in which entries may be held, even if paused, and their raw ID prefixes."""
        lanes = sorted(self._used[shard])
        streams = [self._keys.tasks(name, lane, shard) for name in self._capabilities for lane in lanes]
        if self._inbox:
            streams.append(self._keys.inbox(self._me, shard))
        return streams, _tags(streams, shard)

    def peek(self, shard: int) -> ReadOrder:
        """Return the order for the next claim or read."""
        return self._rotation_of(shard).peek()

    def order(self, shard: int) -> ReadOrder:
        """Return the next order and advance the rotation."""
        return self._rotation_of(shard).take()

    def _rotation_of(self, shard: int) -> _OrderRotation:
        rotation = self._rotations[shard]
        if rotation is None:
            rotation = self._rotations[shard] = _OrderRotation(self._round, shard, len(self._capabilities))
        return rotation

    def _round(self, shard: int) -> Iterator[ReadOrder]:
        names = [name for name in self._capabilities if name not in self.paused and name not in self.closed]
        inbox = [self._keys.inbox(self._me, shard)] if self._inbox else []
        own = ["", *_tags(inbox, shard)] if inbox else []
        served = {
            lane: [self._keys.tasks(name, lane, shard) for name in names] for lane in LANES if lane in self._used[shard]
        }
        script_args = {
            lane: [arg for pair in zip(names, _tags(streams, shard), strict=True) for arg in pair]
            for lane, streams in served.items()
        }
        # Vary the priority fastest, and then the capability.
        for shift, first in product(range(max(1, len(names))), PRIORITY_ROTATION):
            streams, about, capabilities = [*inbox], [*own], [""] * len(inbox)
            for lane in (first, *(other for other in LANES if other != first)):
                if lane in served:
                    streams += _rotated(served[lane], shift)
                    about += _rotated(script_args[lane], 2 * shift)
                    capabilities += _rotated(names, shift)
            yield ReadOrder(tuple(streams), tuple(about), tuple(capabilities))

    def pause(self, paused: frozenset[str]) -> bool:
        """Set the paused capabilities. Return whether they changed."""
        paused &= frozenset(self._capabilities)
        if paused == self.paused:
            return False
        self.paused = paused
        self._rotations = [None for _ in self._rotations]
        return True

    def of(self, capability: str, shard: int) -> list[tuple[str, str]]:
        """Return a capability's (stream, capability) pairs for the priority levels in use."""
        return [(self._keys.tasks(capability, lane, shard), capability) for lane in sorted(self._used[shard])]

    def open(self, capability: str) -> None:
        """Start or resume serving a capability."""
        self.closed.discard(capability)
        if capability not in self._capabilities:
            self._capabilities += (capability,)
        self._rotations = [None for _ in self._rotations]

    def close(self, capability: str) -> None:
        """Stop claiming a capability."""
        self.closed.add(capability)
        self._rotations = [None for _ in self._rotations]

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        """Return the priority levels not in use yet, each with its (stream, capability) pairs."""
        names = [name for name in self._capabilities if name not in self.closed]
        if not names:
            return []
        return [
            (lane, [(self._keys.tasks(name, lane, shard), name) for name in names])
            for lane in LANES
            if lane not in self._used[shard]
        ]

    def add(self, shard: int, lane: str) -> None:
        """Start serving a priority level."""
        self._used[shard].add(lane)
        self._rotations[shard] = None


class RunStreams:
    """The wakeup streams (``{mesh}:runs:<workflow>``) of ``workflows``, by shard. See `TaskStreams` for the methods.

    Scripts notify ``client`` about runs that this agent is executing.
    """

    def __init__(self, keys: Keys, client: str, workflows: Sequence[str]) -> None:
        self._keys = keys
        self._client = client
        self._workflows = tuple(workflows)
        self._paused: frozenset[str] = frozenset()
        self._rotations = [_OrderRotation(self._round, shard, len(workflows)) for shard in range(keys.shards)]

    def own(self, shard: int) -> str:
        return ""

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        streams = [self._keys.runs(name, shard) for name in self._workflows]
        return streams, [f"run {raw_tag(stream, shard)}" for stream in streams]

    def peek(self, shard: int) -> ReadOrder:
        return self._rotations[shard].peek()

    def order(self, shard: int) -> ReadOrder:
        return self._rotations[shard].take()

    def _round(self, shard: int) -> Iterator[ReadOrder]:
        names = [name for name in self._workflows if name not in self._paused]
        streams = [self._keys.runs(name, shard) for name in names]
        script_args = [
            arg
            for name, tag in zip(names, _tags(streams, shard), strict=True)
            for arg in (f"run {self._client} {name}", tag)
        ]
        for shift in range(max(1, len(names))):
            yield ReadOrder(
                tuple(_rotated(streams, shift)), tuple(_rotated(script_args, 2 * shift)), tuple(_rotated(names, shift))
            )

    def pause(self, paused: frozenset[str]) -> bool:
        if paused == self._paused:
            return False
        self._paused = paused
        self._rotations = [
            _OrderRotation(self._round, shard, len(self._workflows)) for shard in range(self._keys.shards)
        ]
        return True

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        return []

    def add(self, shard: int, lane: str) -> None:
        """Do nothing, because runs have no priority levels."""


class MailStreams:
    """The message stream of the agent ``me``, by shard. See `TaskStreams` for the methods."""

    def __init__(self, keys: Keys, me: str) -> None:
        streams = [keys.mail(me, shard) for shard in range(keys.shards)]
        self._orders = [
            ReadOrder((stream,), (f"mail {me}", raw_tag(stream, shard)), ("",)) for shard, stream in enumerate(streams)
        ]

    def own(self, shard: int) -> str:
        return self._orders[shard].streams[0]

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        order = self._orders[shard]
        return [*order.streams], [order.about[1]]

    def order(self, shard: int) -> ReadOrder:
        return self._orders[shard]

    peek = order

    def pause(self, paused: frozenset[str]) -> bool:
        """Return False, because messages cannot be paused."""
        return False

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        return []

    def add(self, shard: int, lane: str) -> None:
        """Do nothing, because messages have no priority levels."""
