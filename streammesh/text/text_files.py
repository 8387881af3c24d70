"""Decode the text files that users supply: UTF-8, or UTF-16 and UTF-32 as Windows tools write them."""

from __future__ import annotations

import codecs
import io
from pathlib import Path

# The UTF-32 little-endian mark begins with the UTF-16 one, so it is checked first.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def detect_encoding(start: bytes) -> str | None:
    """Return the encoding that the first four bytes of a file indicate, or None."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if start.startswith(mark):
            return encoding
    # UTF-16 without a mark: every second byte of ASCII text is zero.
    zeros = [byte == 0 for byte in start[:4]]
    if zeros == [False, True, False, True]:
        return "utf-16-le"
    return "utf-16-be" if zeros == [True, False, True, False] else None


def select_encoding(file: io.TextIOWrapper) -> None:
    """Switch a file that has not been read yet to the encoding that its first bytes indicate, if any."""
    if isinstance(file.buffer, io.BufferedReader) and (encoding := detect_encoding(file.buffer.peek(4))):
        file.reconfigure(encoding=encoding, errors=file.errors)


def read_text_file(path: Path) -> str:
    """Return the text of a file without its byte order mark. Raises OSError and UnicodeDecodeError."""
    data = path.read_bytes()
    return data.decode(detect_encoding(data) or "utf-8")


def describe_read_error(error: OSError | UnicodeDecodeError) -> str:
    """Return the reason why a file could not be read. It quotes no content, since the file may hold a secret."""
    if isinstance(error, OSError):
        return error.strerror or str(error)
    return f"it is not {error.encoding.upper().removesuffix('-SIG')} text; save it as UTF-8"
