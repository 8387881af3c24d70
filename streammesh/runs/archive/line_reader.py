"""Reads a stream of blocks line by line, and can skip a long JSON string without holding it."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable


class LineReader:
    """The lines of ``blocks``. ``progress`` is called whenever a block arrives."""

    def __init__(self, blocks: AsyncIterator[bytes], progress: Callable[[], object] | None = None) -> None:
        self._blocks = blocks
        self._progress = progress
        self._block, self._at = b"", 0
        #: The number of bytes that have been consumed.
        self.offset = 0

    async def line(self, skip_after: re.Pattern[bytes] | None = None) -> str:
        """Return the next line with its newline, or '' at the end.

        ``skip_after`` matches up to the opening quote of a JSON string. The first such string is returned empty.
        """
        line = bytearray()
        while not line.endswith(b"\n") and (part := await self._part()):
            line += part
            if skip_after and (found := skip_after.search(line)):
                skip_after, rest = None, bytes(line[found.end() :])
                del line[found.end() :]
                line += await self._skip_string(rest)
        return line.decode(errors="surrogateescape")

    async def _skip_string(self, text: bytes) -> bytes:
        """Read to the end of the JSON string that starts with ``text``. Return the rest, from its closing quote."""
        while True:
            masked = text.replace(b"\\\\", b"__").replace(b'\\"', b"__")
            if (end := masked.find(b'"')) >= 0:
                return text[end:]
            if text.endswith(b"\n") or not (part := await self._part()):
                return b"\n"
            text = b"\\" + part if masked.endswith(b"\\") else part

    async def _part(self) -> bytes:
        """Return the next bytes up to a newline or the end of a block, or b'' at the end of the stream."""
        while self._at == len(self._block):
            if (block := await anext(self._blocks, None)) is None:
                return b""
            self._block, self._at = block, 0
            if self._progress:
                self._progress()
        end = self._block.find(b"\n", self._at) + 1 or len(self._block)
        part, self._at = self._block[self._at : end], end
        self.offset += len(part)
        return part
