"""Scuttlebutt anti-entropy, in which pairs of peers reconcile their state. Callers supply time, I/O and randomness.

An exchange has up to five frames and ends as soon as both peers agree:

    syn    the root hash; if the hashes are equal, the exchange ends
    sums   64 hashes, one for each bucket of owners
    dig    [owner, generation, version, collected] for the owners in the buckets that differ
    delta  the entries that the peer lacks, and the owners whose entries are wanted in return
    delta  the wanted entries

Recent changes are piggybacked on ``syn`` and ``sums``, about log2(peers) times each, so they need not wait for a full
exchange.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from random import Random
from typing import Any, NamedTuple

from streammesh.gossip.state import BUCKETS, FRAME_OVERHEAD_BYTES, GossipState

#: The space for piggybacked changes in one frame.
MAX_PIGGYBACK_BYTES = 1024

_VERSION = 1


class Frame(NamedTuple):
    """A gossip message with a JSON ``body``."""

    source: str
    to: str
    body: dict[str, Any]


class Gossip(GossipState):
    """One participant. Call `tick` regularly and `receive` for each incoming frame, and send the frames they return."""

    #: Rotates the first bucket listed, so that buckets which overflow one frame are sent in a later exchange.
    _turn = 0

    def tick(self, now: float, rng: Random) -> list[Frame]:
        """Remove expired state and start an exchange with a random peer. ``now`` is a monotonic time in seconds."""
        self._now = now
        self._collect(now)
        if not self.peers:
            return []
        self.counters.begun += 1
        return [self._frame_to(rng.choice(self.peers), {"t": "syn", "root": self.root}, self._piggyback(frozenset()))]

    def receive(self, frame: Frame) -> list[Frame]:
        """Process a frame and return any replies. A malformed frame is counted and ignored."""
        body = frame.body
        try:
            if body["v"] != _VERSION:
                raise ValueError(body["v"])
            received = self._apply_items(body.get("items", ()))
            handler = {"syn": self._on_syn, "sums": self._on_sums, "dig": self._on_dig, "delta": self._on_delta}[
                body["t"]
            ]
            return list(handler(frame.source, body, received))
        except (KeyError, TypeError, ValueError, IndexError, AttributeError):
            self.counters.unreadable += 1
            return []

    def _frame_to(self, to: str, body: dict[str, Any], items: list[Any]) -> Frame:
        return Frame(self.me, to, {"v": _VERSION, **body, **({"items": items} if items else {})})

    def _on_syn(self, source: str, body: Mapping[str, Any], received: frozenset[str]) -> Iterator[Frame]:
        self.counters.answered += 1
        if body["root"] == self.root:
            self.counters.equal += 1
            return
        sums = b64encode(b"".join((bucket & 0xFFFFFFFF).to_bytes(4) for bucket in self._buckets)).decode()
        yield self._frame_to(source, {"t": "sums", "root": self.root, "sums": sums}, self._piggyback(received))

    def _on_sums(self, source: str, body: Mapping[str, Any], _: frozenset[str]) -> Iterator[Frame]:
        if body["root"] == self.root:
            return
        packed = b64decode(body["sums"], validate=True)
        theirs = [int.from_bytes(packed[at : at + 4]) for at in range(0, 4 * BUCKETS, 4)]
        differ = [at for at, own in enumerate(self._buckets) if own & 0xFFFFFFFF != theirs[at]] or list(range(BUCKETS))
        self._turn += 1
        start = self._turn % len(differ)
        parts, budget = list[int](), self._max_frame_bytes - FRAME_OVERHEAD_BYTES
        listed: list[list[Any]] = []
        for part in differ[start:] + differ[:start]:
            budget -= 4 + sum(len(owner) + 40 for owner in self._listed[part])
            if budget < 0 and parts:
                break
            parts.append(part)
            listed += [[owner, *self._position(owner)] for owner in self._listed[part]]
        yield self._frame_to(source, {"t": "dig", "at": parts, "d": listed}, [])

    def _on_dig(self, source: str, body: Mapping[str, Any], _: frozenset[str]) -> Iterator[Frame]:
        theirs = {owner: (int(gen), int(version), int(collected)) for owner, gen, version, collected in body["d"]}
        wanted, budget = [], (self._max_frame_bytes - FRAME_OVERHEAD_BYTES) // 4
        for owner, (generation, version, _collected) in theirs.items():
            if (generation, version) > self._position(owner)[:2] and self._accepts(owner, generation):
                budget -= len(owner) + 40
                if budget < 0:
                    break
                wanted.append([owner, *self._position(owner)])
        owners = [owner for part in body["at"] for owner in self._listed[part]]
        items = self._items(
            {owner: theirs.get(owner, (0, 0, 0)) for owner in owners},
            (self._max_frame_bytes - FRAME_OVERHEAD_BYTES) * 3 // 4,
        )
        if items or wanted:
            yield self._frame_to(source, {"t": "delta", "want": wanted}, items)

    def _on_delta(self, source: str, body: Mapping[str, Any], _: frozenset[str]) -> Iterator[Frame]:
        wanted = {owner: (int(gen), int(version), int(collected)) for owner, gen, version, collected in body["want"]}
        if items := self._items(wanted, self._max_frame_bytes - FRAME_OVERHEAD_BYTES):
            yield self._frame_to(source, {"t": "delta", "want": []}, items)

    def _piggyback(self, received: frozenset[str]) -> list[Any]:
        """Return the recent changes that fit, least recently sent first, skipping owners in ``received``."""
        items, budget = [], min(MAX_PIGGYBACK_BYTES, self._max_frame_bytes - FRAME_OVERHEAD_BYTES)
        for owner, (times, base) in list(self._recent_changes.items()):
            if budget < 64:
                break
            if owner in received:
                continue
            item, size = self._item(owner, base, budget)
            if item:
                items.append(item)
                budget -= size
            # A change that does not fit is left to the full exchange.
            del self._recent_changes[owner]
            if item and times > 1:
                self._recent_changes[owner] = [times - 1, base]
        return items

    def _apply_items(self, items: Iterable[Any]) -> frozenset[str]:
        return frozenset(owner for item in items if (owner := self._apply(*item)))
