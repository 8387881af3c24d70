"""Validates the key that per-key limits apply to."""

from __future__ import annotations

import re
from uuid import UUID

from streammesh.errors import InvalidName
from streammesh.wire.text_checks import plain, shown

#: A task's key as callers may give it. It is stored as a string.
TaskKey = str | int | UUID

#: Repeated in lua/lib/limits.lua for tasks that are added with a raw XADD.
_KEY = re.compile(r"[!-z|~]{1,128}\Z")


def check_key(key: object) -> str:
    """Return ``key`` as a string. Raises InvalidName if a task cannot have that key."""
    if isinstance(key, UUID):
        return str(key)
    if isinstance(key, int) and not isinstance(key, bool) and abs(key) < 10**127:
        return f"{key:d}"
    if isinstance(key, str) and _KEY.match(key):
        return plain(key)
    raise InvalidName(
        f"invalid key={shown(key)}: expected 1 to 128 printable ASCII characters without spaces or braces, such as a "
        "customer ID. Because key= is an option of the call, a payload field named key must be passed in a dict"
    )
