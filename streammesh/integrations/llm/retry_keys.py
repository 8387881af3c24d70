"""Builds the ``retry_key`` of a step from messages, at a cost that does not grow with their attachments."""

from __future__ import annotations

import dataclasses
from hashlib import sha256
from typing import Any

#: Longer strings are replaced by their digest.
MAX_INLINE_CHARS = 1024


class RetryKeys:
    """Describes the inputs of one agent run's steps. It digests each long string once."""

    def __init__(self) -> None:
        self._digests: dict[str | bytes, str] = {}

    def of(self, *values: Any) -> str:
        """Return a string that differs if any of the values differs."""
        return repr(self._short(values))

    def _short(self, value: Any) -> Any:
        if isinstance(value, str | bytes):
            if len(value) <= MAX_INLINE_CHARS:
                return value
            if value not in self._digests:
                data = value if isinstance(value, bytes) else value.encode(errors="surrogatepass")
                self._digests[value] = sha256(data).hexdigest()
            return self._digests[value]
        if isinstance(value, dict):
            return {name: self._short(item) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [*map(self._short, value)]
        if dataclasses.is_dataclass(value):
            fields = [getattr(value, field.name, None) for field in dataclasses.fields(value) if field.repr]
            return type(value).__name__, self._short(fields)
        return value
