"""Redis Cluster hash slots, and hash tags that spread a mesh's shards evenly across them."""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterator
from functools import cache
from itertools import count, product
from string import ascii_lowercase

SLOTS = 16384


def slot_of(key: str) -> int:
    """Return a key's slot: the CRC16 (XMODEM) of its hash tag, or of the whole key if it has no tag."""
    _, opened, rest = key.partition("{")
    tag, closed, _ = rest.partition("}")
    return crc_hqx((tag if opened and closed and tag else key).encode("utf-8", "surrogateescape"), 0) % SLOTS


@cache
def shard_tags(namespace: str, shards: int) -> tuple[str, ...]:
    """Return the hash tag of each shard, such as ``mesh``, ``mesh/1c`` and ``mesh/2``.

    The slot range is divided into one equal slice per shard. Each tag gets the shortest letter suffix that puts its
    slot in the middle half of an unused slice. Primaries with roughly equal slot ranges therefore own equally many
    shards.
    """
    taken = {slot_of(namespace) * shards // SLOTS}
    tags = [namespace]
    for shard in range(1, shards):
        for letters in _letters():
            tag = f"{namespace}/{shard}{letters}"
            slice_index, offset = divmod(slot_of(tag) * shards, SLOTS)
            if slice_index not in taken and SLOTS <= 4 * offset < 3 * SLOTS:
                taken.add(slice_index)
                tags.append(tag)
                break
    return tuple(tags)


def _letters() -> Iterator[str]:
    """Yield '', then a to z, then aa, ab and so on."""
    for length in count():
        yield from map("".join, product(ascii_lowercase, repeat=length))
