"""Compresses a large value into pieces of gzip, and restores it."""

from __future__ import annotations

import io
import zlib
from hashlib import sha256

from streammesh.serialization.large_reference import LargeValue

_GZIP = 31
#: A piece can expand a thousandfold, so it is decompressed in steps of this size.
_STEP_BYTES = 1024 * 1024


def packed(body: bytes, piece_bytes: int) -> list[bytes]:
    """Compress ``body`` to gzip format, in pieces."""
    packer, view, pending, pieces = zlib.compressobj(1, wbits=_GZIP), memoryview(body), b"", []
    for at in range(0, len(body), piece_bytes):
        pending += packer.compress(view[at : at + piece_bytes])
        if at + piece_bytes >= len(body):
            pending += packer.flush()
        while len(pending) >= piece_bytes:
            pieces.append(pending[:piece_bytes])
            pending = pending[piece_bytes:]
    return [*pieces, pending] if pending else pieces


class Unpacker:
    """Decompresses a value as its pieces arrive. It never produces much more than the size in the reference."""

    def __init__(self, large: LargeValue) -> None:
        self._large = large
        self._zlib, self._digest, self._body = zlib.decompressobj(_GZIP), sha256(), io.BytesIO()
        self._corrupt = False

    def add(self, piece: bytes) -> bool:
        """Add the next piece. Return False if the value is corrupt."""
        try:
            while not self._corrupt and (part := self._zlib.decompress(piece, _STEP_BYTES)):
                self._digest.update(part)
                self._body.write(part)
                self._corrupt = self._body.tell() > self._large.size or bool(self._zlib.unused_data)
                piece = self._zlib.unconsumed_tail
        except zlib.error:
            self._corrupt = True
        self._corrupt = self._corrupt or bool(self._zlib.unused_data)
        return not self._corrupt

    def body(self) -> bytes | None:
        """Return the value's JSON, or None unless it has the size and SHA-256 of the reference."""
        found = self._body.tell(), self._digest.hexdigest()
        return (
            self._body.getvalue() if not self._corrupt and found == (self._large.size, self._large["sha256"]) else None
        )
