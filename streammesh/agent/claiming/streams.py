"""The streams that an agent reads.

Each capability has one stream per priority level ("lane"), and the agent's inbox precedes them all. Messages have a
separate stream and slots, so that a busy agent still handles them.

A stream is *quiet* while `quiet_streams.py` waits for its first entry. It then has nothing to claim, renew or take
over, so no other call names it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from streammesh.agent.claiming.claim_order import ClaimOrder, ReadOrder, Source
from streammesh.wire.keys import LANES, Keys
from streammesh.wire.names import raw_tag


class _Shard:
    """The streams of one shard. ``own`` are the agent's private ones."""

    def __init__(self, own: Sequence[Source]) -> None:
        self.own = own
        self.order = ClaimOrder(own)
        #: Every stream of every name, even in a lane that is not in use.
        self.sources: list[Source] = []
        self.lanes = {"normal"}
        self.quiet: frozenset[str] = frozenset()
        #: The streams that may hold entries. It is replaced whole, because the heartbeat thread reads it.
        self.active: Sequence[Source] = own


class Streams(ABC):
    """The streams of one claimer, by shard, for the capabilities or workflows in ``names``."""

    #: Starts the raw ID prefixes for `task_renew`.
    _renewal_mark = ""

    def __init__(self, keys: Keys, names: Iterable[str]) -> None:
        self._keys = keys
        self._names: list[str] = []
        #: Withdrawn names, whose pending entries are still renewed.
        self.closed: set[str] = set()
        #: Names from which nothing new is claimed.
        self.paused: frozenset[str] = frozenset()
        self._shards = [_Shard(self._own(shard)) for shard in range(keys.shards)]
        self.open(*names)

    def _own(self, shard: int) -> list[Source]:
        return []

    @abstractmethod
    def _sources(self, name: str, shard: int) -> list[Source]:
        """Return the streams of one name."""

    def _update(self, *shards: _Shard) -> None:
        for state in shards:
            active = [item for item in state.sources if item.lane in state.lanes and item.stream not in state.quiet]
            state.active = [*active, *state.own]
            state.order.use(item for item in active if item.name not in self.paused and item.name not in self.closed)

    def own(self, shard: int) -> str:
        """Return the agent's private stream, whose entries are never handed back."""
        own = self._shards[shard].own
        return own[0].stream if own else ""

    def streams(self, shard: int) -> tuple[list[str], list[str]]:
        """Return every stream in which entries may be held, even if paused, and their raw ID prefixes."""
        active = self._shards[shard].active
        return [source.stream for source in active], [self._renewal_mark + source.tag for source in active]

    def opened(self, shard: int) -> list[str]:
        """Return the streams that this agent has opened, including the quiet ones."""
        state = self._shards[shard]
        return [source.stream for source in (*state.sources, *state.own) if source.lane in state.lanes]

    def peek(self, shard: int) -> ReadOrder:
        """Return the order for the next claim or read."""
        return self._shards[shard].order.peek()

    def order(self, shard: int) -> ClaimOrder:
        """Return what decides that order."""
        return self._shards[shard].order

    # -- names

    def open(self, *names: str) -> None:
        """Start or resume serving these names."""
        self.closed.difference_update(names)
        new = [name for name in names if name not in self._names]
        self._names += new
        for shard, state in enumerate(self._shards):
            state.sources += (source for name in new for source in self._sources(name, shard))
        self._update(*self._shards)

    def close(self, name: str) -> None:
        """Stop claiming a name."""
        self.closed.add(name)
        self._update(*self._shards)

    def pause(self, paused: frozenset[str]) -> bool:
        """Set the paused names. Return whether they changed."""
        paused = paused.intersection(self._names) if paused else paused
        if paused == self.paused:
            return False
        self.paused = paused
        self._update(*self._shards)
        return True

    # -- lanes

    def of(self, name: str, shard: int) -> list[tuple[str, str]]:
        """Return a name's (stream, name) pairs for the priority levels in use."""
        return [(item.stream, name) for item in self._sources(name, shard) if item.lane in self._shards[shard].lanes]

    def missing(self, shard: int) -> list[tuple[str, list[tuple[str, str]]]]:
        """Return the priority levels not in use yet, each with its (stream, capability) pairs."""
        state, found = self._shards[shard], dict[str, list[tuple[str, str]]]()
        for source in state.sources:
            if source.lane not in state.lanes and source.name not in self.closed:
                found.setdefault(source.lane, []).append((source.stream, source.name))
        return list(found.items())

    def add(self, shard: int, lane: str) -> None:
        """Start serving a priority level."""
        self._shards[shard].lanes.add(lane)
        self._update(self._shards[shard])

    # -- quiet streams

    def shared(self, shard: int) -> list[str]:
        """Return the streams that other agents read too, even in a lane that is not in use. These can be quiet."""
        return [source.stream for source in self._shards[shard].sources]

    def quiet(self, shard: int) -> frozenset[str]:
        return self._shards[shard].quiet

    def set_quiet(self, shard: int, streams: frozenset[str]) -> None:
        if streams != self._shards[shard].quiet:
            self._shards[shard].quiet = streams
            self._update(self._shards[shard])


class TaskStreams(Streams):
    """The task streams of the agent ``me``. With ``inbox``, they include its addressed tasks."""

    def __init__(self, keys: Keys, me: str, capabilities: Sequence[str], inbox: bool = True) -> None:
        self._inbox_of = me if inbox else ""
        super().__init__(keys, capabilities)

    def _own(self, shard: int) -> list[Source]:
        stream = self._keys.inbox(self._inbox_of, shard)
        return [Source(stream, "", "", raw_tag(stream, shard))] if self._inbox_of else []

    def _sources(self, name: str, shard: int) -> list[Source]:
        streams = {lane: self._keys.tasks(name, lane, shard) for lane in LANES}
        return [Source(stream, name, name, raw_tag(stream, shard), lane) for lane, stream in streams.items()]


class RunStreams(Streams):
    """The wakeup streams of ``workflows``. Scripts notify ``client`` about runs that this agent is executing."""

    _renewal_mark = "run "

    def __init__(self, keys: Keys, client: str, workflows: Sequence[str]) -> None:
        self._client = client
        super().__init__(keys, workflows)

    def _sources(self, name: str, shard: int) -> list[Source]:
        stream = self._keys.runs(name, shard)
        return [Source(stream, name, f"run {self._client} {name}", raw_tag(stream, shard))]


class MailStreams(Streams):
    """The message stream of the agent ``me``."""

    def __init__(self, keys: Keys, me: str) -> None:
        self._me = me
        super().__init__(keys, ())

    def _own(self, shard: int) -> list[Source]:
        stream = self._keys.mail(self._me, shard)
        return [Source(stream, "", f"mail {self._me}", raw_tag(stream, shard))]

    def _sources(self, name: str, shard: int) -> list[Source]:
        return []
