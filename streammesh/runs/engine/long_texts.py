"""Cheaper ways to compute `repr` and SHA-256 of long strings, with exactly the same results."""

from __future__ import annotations

from hashlib import sha256

#: Shorter strings gain nothing.
LONG_TEXT = 2048
MAX_KEPT_BYTES = 4 * 1024 * 1024
#: The end of a string that the next one need not repeat, such as closing brackets or a short last argument.
_TAIL_BYTES = 256

_ASCII = bytes(range(128))
_ESCAPES = ((b"\\", b"\\\\"), (b"\n", b"\\n"), (b"\r", b"\\r"), (b"\t", b"\\t"))
_OTHER_CONTROLS = bytes({*range(32), 127} - {*b"\n\r\t"})


def long_repr(text: str) -> str:
    """Return ``repr(text)``. That examines each character twice, whereas a search for a byte reads many at a time."""
    data = text.encode("utf-8", "surrogatepass")
    if any(map(data.__contains__, _OTHER_CONTROLS)):
        return repr(text)
    if extra_bytes := len(data) - len(text):
        mostly_ascii = extra_bytes < len(text) // 8
        if not (mostly_ascii and data.translate(None, _ASCII).decode("utf-8", "surrogatepass").isprintable()):
            return repr(text)
    for character, escape in _ESCAPES:
        data = data.replace(character, escape)
    if b"'" in data and b'"' not in data:
        return f'"{data.decode()}"'
    data = data.replace(b"'", b"\\'")
    return f"'{data.decode()}'"


class PrefixHash:
    """Hashes only the new end of a long string that continues the previous one, as a chat history does."""

    _prefix, _state = memoryview(b""), sha256()

    def digest(self, text: bytes) -> bytes:
        """Return the SHA-256 of ``text``."""
        if not 8 * LONG_TEXT < len(text) <= MAX_KEPT_BYTES:
            return sha256(text).digest()
        if self._prefix and text.startswith(self._prefix):
            state, done = self._state.copy(), len(self._prefix)
        else:
            state, done = sha256(), 0
        prefix = memoryview(text)[: max(done, len(text) - _TAIL_BYTES)]
        state.update(prefix[done:])
        self._prefix, self._state = prefix, state.copy()
        state.update(text[len(prefix) :])
        return state.digest()
