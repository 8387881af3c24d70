"""Hash slots of Redis Cluster, and hash tags that spread the shards of a mesh evenly over them."""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterator
from functools import cache
from itertools import count, product
from string import ascii_lowercase

SLOTS = 16384


def slot_of(key: str) -> int:
    """The slot of a key: CRC16 (XMODEM) of its hash tag, or of the whole key where it has none, as the Redis Cluster
    specification has it."""
    _, opened, rest = key.partition("{")
    tag, closed, _ = rest.partition("}")
    return crc_hqx((tag if opened and closed and tag else key).encode("utf-8", "surrogateescape"), 0) % SLOTS


@cache
def shard_tags(namespace: str, shards: int) -> tuple[str, ...]:
    """The hash tag of each shard: ``mesh``, ``mesh/1c``, ``mesh/2`` …

    The slots are cut into as many equal slices as there are shards. The letters behind a shard's number are the
    shortest ones with which its slot lies in the middle half of a slice that no other shard has. So a cluster whose
    primaries own equal ranges gives each of them the same number of shards, also when its ranges are a little uneven.
    """
    taken = {slot_of(namespace) * shards // SLOTS}
    tags = [namespace]
    for shard in range(1, shards):
        for letters in _letters():
            tag = f"{namespace}/{shard}{letters}"
            place, rest = divmod(slot_of(tag) * shards, SLOTS)
            if place not in taken and SLOTS <= 4 * rest < 3 * SLOTS:
                taken.add(place)
                tags.append(tag)
                break
    return tuple(tags)


def _letters() -> Iterator[str]:
    """'', a … z, aa, ab …"""
    for length in count():
        yield from map("".join, product(ascii_lowercase, repeat=length))
