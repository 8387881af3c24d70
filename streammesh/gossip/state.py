"""One gossip participant's replica of every namespace, with versions, tombstones and hashes.

Each participant is the only writer of its namespace, so writes never conflict. A namespace has a generation, which
increases on restart, and a version, which increases by one on each write. Each entry records the version that wrote it.
A replica at version v has every write up to v, because updates with a gap are never sent or accepted.

A deleted key leaves a tombstone, which is sent for the first half of the grace period and kept until its end. A peer
that has missed tombstones receives the whole namespace instead. Departed owners expire in the same way. Their names are
remembered after their data is removed, so that a slower peer cannot resurrect them.
"""

from __future__ import annotations

from binascii import crc32
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple

from streammesh.errors import InvalidPayload, PayloadTooLarge
from streammesh.serialization import codec

BUCKETS = 64
MAX_FRAME_BYTES = 16_384
#: The bytes reserved in each frame for everything except items and digests.
FRAME_OVERHEAD_BYTES = 512


class Entry(NamedTuple):
    """A value that its owner wrote at ``version``. ``size`` is the encoded size in bytes."""

    value: Any
    version: int
    deleted: bool
    size: int


@dataclass(slots=True)
class Counters:
    """Protocol counters since startup.

    ``begun``, ``answered`` and ``equal`` count exchanges that were started, answered, and ended by equal hashes.
    ``resets`` counts namespaces replaced because this replica was too far behind. ``rejected`` counts items with a gap
    or a forged owner. ``unreadable`` counts malformed frames.
    """

    begun: int = 0
    answered: int = 0
    equal: int = 0
    resets: int = 0
    rejected: int = 0
    unreadable: int = 0


@dataclass(slots=True)
class _Namespace:
    generation: int
    bucket: int
    version: int = 0
    #: Tombstones up to this version are no longer sent.
    collected: int = 0
    #: Ordered by version.
    entries: dict[str, Entry] = field(default_factory=dict)
    mark: int = 0
    hidden: bool = False


class GossipState:
    """The state known to participant ``me``. ``generation`` must increase with each restart.

    ``frame`` is the maximum frame size in bytes. Tombstones are kept for ``grace`` seconds. An owner that `see` no
    longer lists is kept for ``owner_grace`` seconds. ``heard(owner, key, value)`` is called for each remote change,
    with None as the value of a deleted key.
    """

    def __init__(
        self,
        me: str,
        generation: int,
        *,
        frame: int = MAX_FRAME_BYTES,
        grace: float = 3600.0,
        owner_grace: float = 3600.0,
        heard: Callable[[str, str, Any], None] | None = None,
    ) -> None:
        self.me = me
        self.counters = Counters()
        self.peers: list[str] = []
        self._max_frame_bytes = frame
        self._grace = grace
        self._owner_grace = owner_grace
        self._on_change = heard
        self._now = 0.0
        self._root = 0
        self._buckets = [0] * BUCKETS
        self._listed: list[dict[str, None]] = [{} for _ in range(BUCKETS)]
        self._known: dict[str, _Namespace] = {}
        #: (deletion time, owner, generation, key, version). Halfway through its grace, a tombstone stops being sent.
        self._sent_tombstones: deque[tuple[float, str, int, str, int]] = deque()
        self._retained_tombstones: deque[tuple[float, str, int, str, int]] = deque()
        self._gone: dict[str, float] = {}
        self._removed: dict[str, tuple[int, float]] = {}
        #: Maps each owner to [remaining sends, version before the change].
        self._recent_changes: dict[str, list[int]] = {}
        self._own = self._known[me] = _Namespace(generation, _bucket(me))

    # -- Reading and writing

    def set(self, key: str, value: Any) -> None:
        """Set a key in this participant's namespace.

        Raises `InvalidPayload` if the value is None or not JSON, and `PayloadTooLarge` if the namespace gets too large.
        """
        if value is None:
            raise InvalidPayload(f"cannot set the gossip key {key!r} to None; delete the key instead")
        known = self._own.entries.get(key)
        if known and not known.deleted and known.value == value:
            return
        size = len(codec.encode([key, value, 2**40], what="value"))
        budget = self._max_frame_bytes // 2 - FRAME_OVERHEAD_BYTES
        if sum(entry.size for name, entry in self._own.entries.items() if name != key) + size > budget:
            raise PayloadTooLarge(
                f"cannot set {key!r}: the gossip state of {self.me} would exceed {budget} bytes; "
                "use a smaller value or delete other keys"
            )
        self._write(key, value, False, size)

    def delete(self, key: str) -> bool:
        """Delete a key from this participant's namespace. Return False if it did not exist."""
        known = self._own.entries.get(key)
        if known is None or known.deleted:
            return False
        self._write(key, None, True, len(key) + 32)
        return True

    def get(self, key: str, owner: str | None = None) -> Any:
        """Return a key's value, or None if it is not set. ``owner`` defaults to this participant."""
        known = self._known.get(owner or self.me)
        entry = known.entries.get(key) if known else None
        return entry.value if entry else None

    def view(self, owner: str) -> dict[str, Any]:
        """Return all keys and values of an owner."""
        known = self._known.get(owner)
        return {key: entry.value for key, entry in known.entries.items() if not entry.deleted} if known else {}

    def owners(self) -> list[str]:
        """Return the known owners in sorted order, including this participant and excluding expired owners."""
        return sorted(owner for listed in self._listed for owner in listed)

    def digest(self) -> list[tuple[str, int, int, int]]:
        """Return (owner, generation, version, collected) for each known owner, sorted by owner."""
        return [(owner, *self._position(owner)) for owner in self.owners()]

    @property
    def root(self) -> str:
        """A 16-digit hex hash that is equal for participants with the same state."""
        return f"{self._root:016x}"

    @property
    def tombstones(self) -> int:
        """The number of deleted keys that are still retained."""
        return len(self._sent_tombstones) + len(self._retained_tombstones)

    def _write(self, key: str, value: Any, deleted: bool, size: int) -> None:
        own = self._own
        base = own.version
        own.version += 1
        self._store_entry(self.me, own, key, Entry(value, own.version, deleted, size))
        self._record_change(self.me, own, base)

    def _store_entry(self, owner: str, known: _Namespace, key: str, entry: Entry) -> None:
        known.entries.pop(key, None)
        known.entries[key] = entry
        if entry.deleted:
            self._sent_tombstones.append((self._now, owner, known.generation, key, entry.version))

    def _record_change(self, owner: str, known: _Namespace, base: int) -> None:
        """Rehash a changed namespace and queue the change for piggybacking."""
        self._rehash(owner, known)
        waiting = self._recent_changes.get(owner)
        times = max(2, len(self.peers).bit_length())
        self._recent_changes[owner] = [times, min(base, waiting[1]) if waiting else base]

    def _rehash(self, owner: str, known: _Namespace) -> None:
        shown = known.version > 0 and not known.hidden
        identity = f"{owner} {known.generation} {known.version}".encode()
        mark = int.from_bytes(blake2b(identity, digest_size=8).digest()) if shown else 0
        self._root ^= known.mark ^ mark
        self._buckets[known.bucket] ^= known.mark ^ mark
        known.mark = mark
        if shown:
            self._listed[known.bucket][owner] = None
        else:
            self._listed[known.bucket].pop(owner, None)

    def _position(self, owner: str) -> tuple[int, int, int]:
        known = self._known.get(owner)
        return (known.generation, known.version, known.collected) if known else (0, 0, 0)

    # -- Expiry

    def see(self, peers: Iterable[str], now: float) -> None:
        """Set the live peers. Other owners stop being sent after half of ``owner_grace``, and are removed after it."""
        living = dict.fromkeys(peers)
        living.pop(self.me, None)
        self.peers = sorted(living)
        for owner in living:
            self._removed.pop(owner, None)
            if self._gone.pop(owner, None) is not None and self._known[owner].hidden:
                self._known[owner].hidden = False
                self._rehash(owner, self._known[owner])
        for owner in self._known:
            if owner not in living and owner != self.me:
                self._gone.setdefault(owner, now)

    def _collect(self, now: float) -> None:
        while self._sent_tombstones and now - self._sent_tombstones[0][0] >= self._grace / 2:
            tombstone = self._sent_tombstones.popleft()
            self._retained_tombstones.append(tombstone)
            _, owner, generation, _, version = tombstone
            known = self._known.get(owner)
            if known and known.generation == generation:
                known.collected = max(known.collected, version)
        while self._retained_tombstones and now - self._retained_tombstones[0][0] >= self._grace:
            _, owner, generation, key, version = self._retained_tombstones.popleft()
            known = self._known.get(owner)
            entry = known.entries.get(key) if known and known.generation == generation else None
            if known and entry and entry.version == version:
                del known.entries[key]
        for owner, since in list(self._gone.items()):
            known = self._known[owner]
            if not known.hidden and now - since >= self._owner_grace / 2:
                known.hidden = True
                self._rehash(owner, known)
                self._recent_changes.pop(owner, None)
            if now - since >= self._owner_grace:
                self._removed[owner] = known.generation, now
                del self._known[owner], self._gone[owner]
        # The dict is ordered by removal time, so only its first entry needs checking.
        while self._removed and now - (first := next(iter(self._removed.items())))[1][1] > 2 * self._owner_grace:
            del self._removed[first[0]]

    def _accepts(self, owner: str, generation: int) -> bool:
        """Return whether to accept an owner's data. Data about this participant or an expired owner is rejected."""
        known = self._known.get(owner)
        if known and known.hidden and generation <= known.generation:
            return False
        return owner != self.me and generation > self._removed.get(owner, (-1, 0.0))[0]

    # -- Items, encoded as [owner, generation, base version (0 for a full copy), last version, collected, entries]

    def _items(self, theirs: Mapping[str, tuple[int, int, int]], budget: int) -> list[Any]:
        """Return the items that the peer lacks: owners unknown to it first, then those on which it lags most."""
        lacking = []
        for owner, (generation, version, _) in theirs.items():
            known = self._known.get(owner)
            if known and not known.hidden and (known.generation, known.version) > (generation, version):
                base = version if generation == known.generation else 0
                lacking.append((base > 0, base - known.version, owner, base))
        lacking.sort(key=lambda candidate: candidate[:2])
        items = []
        for _, _, owner, base in lacking:
            item, size = self._item(owner, base, budget)
            if item:
                items.append(item)
                budget -= size
        return items

    def _item(self, owner: str, base: int, budget: int) -> tuple[list[Any] | None, int]:
        """Return an item with the entries after ``base`` that fit in ``budget`` bytes, and the item's size.

        A full copy is never truncated, because it replaces the peer's replica.
        """
        known = self._known[owner]
        if base < known.collected:
            base = 0
        picked: list[list[Any]] = []
        size, upto = len(owner) + 64, known.version
        for key in reversed(known.entries):
            entry = known.entries[key]
            if entry.version <= base:
                break
            if not entry.deleted or entry.version > known.collected:
                picked.append([key, entry.value, entry.version, int(entry.deleted)])
                size += entry.size + 8
        picked.reverse()
        while size > budget and base and len(picked) > 1:
            key, _, _, _ = picked.pop()
            size -= known.entries[key].size + 8
            upto = picked[-1][2]
        if size > budget:
            return None, 0
        return [owner, known.generation, base, upto, known.collected, picked], size

    def _apply(self, owner: str, generation: int, base: int, version: int, collected: int, entries: list[Any]) -> str:
        """Apply an item unless it would leave a gap. Return its owner, or '' if it was rejected or outdated."""
        parsed = [(str(key), Entry(value, int(at), bool(dead), 0)) for key, value, at, dead in entries]
        known = self._known.get(owner)
        if not self._accepts(owner, generation):
            self.counters.rejected += owner == self.me and (generation, version) > (
                self._own.generation,
                self._own.version,
            )
            return ""
        if known and (generation, version) <= (known.generation, known.version):
            return owner if (generation, version) == (known.generation, known.version) else ""
        behind = known is None or generation > known.generation or known.version < collected
        if base > (0 if behind or known is None else known.version):
            # The item starts after the last known version.
            self.counters.rejected += 1
            return ""
        before = dict[str, Entry]()
        if known is None or generation > known.generation or behind:
            if known:
                self.counters.resets += generation == known.generation
                self._gone.pop(owner, None)
                before = known.entries
                known.hidden = True
                self._rehash(owner, known)
            known = self._known[owner] = _Namespace(generation, _bucket(owner))
        start = known.version
        known.version = version
        known.collected = max(known.collected, collected) if start == 0 else known.collected
        for key, entry in parsed:
            if entry.version > start:
                size = len(codec.encode([key, entry.value, entry.version, 0], what="value"))
                self._store_entry(owner, known, key, entry._replace(size=size))
                before.pop(key, None)
                self._notify(owner, key, entry)
        for key, entry in before.items():
            self._notify(owner, key, entry._replace(value=None))
        self._record_change(owner, known, start)
        return owner

    def _notify(self, owner: str, key: str, entry: Entry) -> None:
        if self._on_change:
            self._on_change(owner, key, entry.value)


def _bucket(owner: str) -> int:
    return crc32(owner.encode()) % BUCKETS
