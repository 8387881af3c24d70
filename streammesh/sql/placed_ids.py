"""Generates IDs for a given shard, without knowing how many shards the mesh has.

The outbox returns IDs without contacting Redis, but a run with a key must be in that key's shard, and a limited task in
the first shard. A shard is a CRC-32 modulo the number of shards, so an ID with the right CRC-32 fits every mesh.
"""

from __future__ import annotations

from functools import cache
from zlib import crc32

from streammesh.wire.keys import shard_hash
from streammesh.wire.names import new_id

_SUFFIX_DIGITS = 12


def id_in_first_shard() -> str:
    """Return a new ID that is in shard 0 of every mesh."""
    return _id_with_checksum(0)


def id_in_shard_of(key: str) -> str:
    """Return a new ID that is in the same shard as ``key`` in every mesh."""
    return _id_with_checksum(shard_hash(key))


def _id_with_checksum(checksum: int) -> str:
    """Append octal digits to a new ID. Each of their bits flips a fixed set of checksum bits, because CRC is linear."""
    id = new_id()
    _, suffix = _eliminate(crc32((id + _digits(0)).encode()) ^ checksum, 0, _basis())
    return id + _digits(suffix)


@cache
def _basis() -> dict[int, tuple[int, int]]:
    """Map each bit length to a checksum change of that length, and to the suffix that causes it."""
    basis: dict[int, tuple[int, int]] = {}
    for suffix in (1 << bit for bit in range(3 * _SUFFIX_DIGITS)):
        change, combined = _eliminate(crc32(_digits(suffix).encode()) ^ crc32(_digits(0).encode()), suffix, basis)
        if change:
            basis[change.bit_length()] = change, combined
    return basis


def _eliminate(change: int, suffix: int, basis: dict[int, tuple[int, int]]) -> tuple[int, int]:
    """Do Gaussian elimination: cancel the leading bits of ``change`` for as long as the basis can."""
    while row := basis.get(change.bit_length()):
        change, suffix = change ^ row[0], suffix ^ row[1]
    return change, suffix


def _digits(suffix: int) -> str:
    return f"{suffix:0{_SUFFIX_DIGITS}o}"
