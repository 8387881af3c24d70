"""The streams that an agent serves, and their order.

Each capability has a stream per priority in use; the agent's inbox goes before them all. From claim to claim another
lane and another capability go first, by weight, so that neither a low priority nor a quiet capability ever starves.
Messages have a stream and slots of their own, so that an agent that is full of tasks still handles them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, cycle, product, repeat
from typing import TypeVar

from streammesh.wire.keys import LANES, Keys
from streammesh.wire.names import raw_tag

__all__ = [
    "MailStreams",
    "ReadOrder",
    "RunStreams",
    "TaskStreams",
]


#: The lane that goes first, from claim to claim: high 6, normal 3, low 1 in ten.
TURNS = ("high", "high", "normal", "high", "high", "normal", "high", "high", "normal", "low")
#: The most names whose round of orders is kept in memory: it grows with their square.
KEPT = 32


@dataclass(frozen=True, slots=True)
class ReadOrder:
    """Streams in the order of one claim, with the script's arguments for each, and their capabilities ('' the
    inbox)."""

    streams: tuple[str, ...]
    about: tuple[str, ...]
    capabilities: tuple[str, ...]


_Item = TypeVar("_Item")


class _Turns:
    """The read orders of a shard, round after round. Each is made on demand, and kept if there are few names."""

    def __init__(self, round: Callable[[int], Iterator[ReadOrder]], shard: int, names: int) -> None:
        self._orders = cycle(round(shard)) if names <= KEPT else chain.from_iterable(map(round, repeat(shard)))
        self._current: ReadOrder | None = None

    def peek(self) -> ReadOrder:
        if self._current is None:
            self._current = next(self._orders)
        return self._current

    def take(self) -> ReadOrder:
        order, self._current = self.peek(), None
        return order


def _turned(items: Sequence[_Item], shift: int) -> list[_Item]:
    """``items`` from place ``shift`` on, then those before it."""
    return [*items[shift:], *items[:shift]]


def _tags(streams: Sequence[str], shard: int) -> list[str]:
    """The first words of the raw ids in these streams."""
    return [raw_tag(stream, shard) for stream in streams]


class TaskStreams:
    """The streams of the agent ``me`` for its ``capabilities``, shard by shard; with ``inbox`` also that of its tasks
    alone."""

    def __init__(self, keys: Keys, me: str, capabilities: Sequence[str], inbox: bool = True) -> None:
        self._keys = keys
        self._me = me
        self._inbox = inbox
        self._capabilities = tuple(capabilities)
        self._used = [{"normal"} for _ in range(keys.shards)]
        self._turns: list[_Turns | None] = [None for _ in range(keys.shards)]
        #: Capabilities that are no longer offered: their pending entries are renewed all the same.
        self.closed: set[str] = set()
        #: Capabilities from which nothing new is claimed.
        self.paused: frozenset[str] = frozenset()

    def own(self, shard: int) -> str:
        """The stream that is for no other agent: entries that were read from it are never handed back."""
        return self._keys.inbox(self._me, shard) if self._inbox else ""

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        """Every stream from which entries may be held, paused or not, and the first words of their raw ids."""
        lanes = sorted(self._used[shard])
        streams = [self._keys.tasks(name, lane, shard) for name in self._capabilities for lane in lanes]
        if self._inbox:
            streams.append(self._keys.inbox(self._me, shard))
        return streams, _tags(streams, shard)

    def peek(self, shard: int) -> ReadOrder:
        """The streams for the next claim or read."""
        return self._turns_of(shard).peek()

    def order(self, shard: int) -> ReadOrder:
        """As `peek`, and uses up that turn."""
        return self._turns_of(shard).take()

    def _turns_of(self, shard: int) -> _Turns:
        turns = self._turns[shard]
        if turns is None:
            turns = self._turns[shard] = _Turns(self._round, shard, len(self._capabilities))
        return turns

    def _round(self, shard: int) -> Iterator[ReadOrder]:
        names = [name for name in self._capabilities if name not in self.paused and name not in self.closed]
        inbox = [self._keys.inbox(self._me, shard)] if self._inbox else []
        own = ["", *_tags(inbox, shard)] if inbox else []
        served = {
            lane: [self._keys.tasks(name, lane, shard) for name in names] for lane in LANES if lane in self._used[shard]
        }
        said = {
            lane: [word for pair in zip(names, _tags(streams, shard), strict=True) for word in pair]
            for lane, streams in served.items()
        }
        # Neighbouring turns differ in lane first, then in capability.
        for shift, first in product(range(max(1, len(names))), TURNS):
            streams, about, capabilities = [*inbox], [*own], [""] * len(inbox)
            for lane in (first, *(other for other in LANES if other != first)):
                if lane in served:
                    streams += _turned(served[lane], shift)
                    about += _turned(said[lane], 2 * shift)
                    capabilities += _turned(names, shift)
            yield ReadOrder(tuple(streams), tuple(about), tuple(capabilities))

    def pause(self, paused: frozenset[str]) -> bool:
        """Pause these capabilities, and no others; True when that changes anything."""
        paused &= frozenset(self._capabilities)
        if paused == self.paused:
            return False
        self.paused = paused
        self._turns = [None for _ in self._turns]
        return True

    def of(self, capability: str, shard: int) -> list[tuple[str, str]]:
        """The streams of one capability in the lanes that are in use, as (stream, capability)."""
        return [(self._keys.tasks(capability, lane, shard), capability) for lane in sorted(self._used[shard])]

    def open(self, capability: str) -> None:
        """Serve one capability (again)."""
        self.closed.discard(capability)
        if capability not in self._capabilities:
            self._capabilities += (capability,)
        self._turns = [None for _ in self._turns]

    def close(self, capability: str) -> None:
        """Claim nothing more of it."""
        self.closed.add(capability)
        self._turns = [None for _ in self._turns]

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        """Lanes not seen in use so far, each with its streams and their capabilities."""
        names = [name for name in self._capabilities if name not in self.closed]
        if not names:
            return []
        return [
            (lane, [(self._keys.tasks(name, lane, shard), name) for name in names])
            for lane in LANES
            if lane not in self._used[shard]
        ]

    def add(self, shard: int, lane: str) -> None:
        """A lane is in use from now on."""
        self._used[shard].add(lane)
        self._turns[shard] = None


class RunStreams:
    """The streams of wake-ups for the runs of ``workflows`` (as in ``{mesh}:runs:<workflow>``), shard by shard.

    ``client`` is the client that the scripts notify about a run that is being executed.
    """

    def __init__(self, keys: Keys, client: str, workflows: Sequence[str]) -> None:
        self._keys = keys
        self._client = client
        self._workflows = tuple(workflows)
        self._turns = [_Turns(self._round, shard, len(workflows)) for shard in range(keys.shards)]

    def own(self, shard: int) -> str:
        """Wake-ups are for any agent."""
        return ""

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        """Every stream, and the first words of raw ids, marked as those of runs."""
        streams = [self._keys.runs(name, shard) for name in self._workflows]
        return streams, [f"run {raw_tag(stream, shard)}" for stream in streams]

    def peek(self, shard: int) -> ReadOrder:
        """The streams for the next claim or read."""
        return self._turns[shard].peek()

    def order(self, shard: int) -> ReadOrder:
        """As `peek`, and uses up that turn."""
        return self._turns[shard].take()

    def _round(self, shard: int) -> Iterator[ReadOrder]:
        names = self._workflows
        streams = [self._keys.runs(name, shard) for name in names]
        said = [
            word
            for name, tag in zip(names, _tags(streams, shard), strict=True)
            for word in (f"run {self._client} {name}", tag)
        ]
        for shift in range(max(1, len(names))):
            yield ReadOrder(
                tuple(_turned(streams, shift)), tuple(_turned(said, 2 * shift)), tuple(_turned(names, shift))
            )

    def pause(self, paused: frozenset[str]) -> bool:
        """Capabilities are paused, workflows are not."""
        return False

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        """Wake-ups have no lanes."""
        return []

    def add(self, shard: int, lane: str) -> None:
        """Wake-ups have no lanes."""


class MailStreams:
    """The stream of messages for the agent ``me``, shard by shard: no lanes, no turns, no pauses."""

    def __init__(self, keys: Keys, me: str) -> None:
        streams = [keys.mail(me, shard) for shard in range(keys.shards)]
        self._orders = [
            ReadOrder((stream,), (f"mail {me}", raw_tag(stream, shard)), ("",)) for shard, stream in enumerate(streams)
        ]

    def own(self, shard: int) -> str:
        """All of it."""
        return self._orders[shard].streams[0]

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        """The stream, and the first word of its raw ids."""
        order = self._orders[shard]
        return [*order.streams], [order.about[1]]

    def order(self, shard: int) -> ReadOrder:
        """Always the same."""
        return self._orders[shard]

    peek = order

    def pause(self, paused: frozenset[str]) -> bool:
        """Capabilities are paused, messages are not."""
        return False

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        """Messages have no lanes."""
        return []

    def add(self, shard: int, lane: str) -> None:
        """Messages have no lanes."""
