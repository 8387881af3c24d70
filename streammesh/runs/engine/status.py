"""The status of a run: fields that anybody can read without waking it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.errors import PayloadTooLarge
from streammesh.serialization import codec

__all__ = ["Status"]


class Status:
    """Each field as the JSON that it had when it was set: a small field that changes often costs little beside a large
    one."""

    def __init__(self) -> None:
        self._fields: dict[str, bytes] = {}

    def __bool__(self) -> bool:
        return bool(self._fields)

    def set(self, fields: Mapping[str, Any]) -> bytes:
        """Set these fields; returns the whole status as JSON. Raises PayloadError, and changes nothing then."""
        new = self._fields | {name: codec.encode({name: one}, what="status")[1:-1] for name, one in fields.items()}
        body = b"{%b}" % b",".join(new.values())
        if len(body) > codec.MAX_BYTES:
            raise PayloadTooLarge(
                f"the status has {len(body)} bytes, {codec.MAX_BYTES} are allowed; store it elsewhere and pass a "
                "reference"
            )
        self._fields = new
        return body
