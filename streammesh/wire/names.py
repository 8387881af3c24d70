"""Names and ids: those that callers may give, and those that the mesh makes."""

from __future__ import annotations

import os
import re
import time
from hashlib import sha1

from streammesh.errors import InvalidName
from streammesh.wire.text_checks import plain

#: The most characters of a run's id before its first colon.
LONGEST_RUN = 80

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}\Z")
_ID = re.compile(r"[A-Za-z0-9_.:-]{1,128}\Z")
_KNOWN_ID = re.compile(r"[A-Za-z0-9_.:~/-]{1,128}\Z")


def check_name(name: object, what: str = "name") -> str:
    """Return ``name`` if it is a legal name of a capability, agent or mesh; raise InvalidName otherwise."""
    if isinstance(name, str) and _NAME.match(name):
        return plain(name)
    for declaration in getattr(name, "__streammesh__", ()):
        # A function that an agent has declared as that.
        if declaration.kind == what:
            if not callable(name):
                # It comes from `with_options`, and those would be lost.
                raise InvalidName(f"{what} {declaration.name}: it takes no options here; give the function itself")
            return str(declaration.name)
    raise InvalidName(
        f"{what} {_shown(name)} is not usable: expected 1 to 64 characters of a-z 0-9 . _ - beginning with a letter or "
        "digit"
    )


def check_id(id: object, what: str = "id") -> str:
    """Return ``id`` if a caller may give it to something new; raise InvalidName otherwise."""
    if isinstance(id, str) and _ID.match(id):
        return plain(id)
    why = ""
    if isinstance(id, str) and _KNOWN_ID.match(id):
        why = "; ~ and / are only in ids that the mesh has made: derive yours by re.sub('[~/]', '.', id)"
    raise InvalidName(f"{what} {_shown(id)} is not usable: expected 1 to 128 characters of A-Z a-z 0-9 _ . : -{why}")


def known_id(id: object, what: str = "id") -> str:
    """Return ``id`` if it is legal, given by a caller or made by the mesh; raise InvalidName otherwise."""
    if isinstance(id, str) and _KNOWN_ID.match(id):
        return plain(id)
    raise InvalidName(f"{what} {_shown(id)} is not usable: expected 1 to 128 characters of A-Z a-z 0-9 _ . : - ~ /")


def check_run_id(id: object) -> str:
    """Return ``id`` if a new run may have it; raise InvalidName otherwise.

    The ids of everything in a run begin with the run's id, and the part before the first ``:``, ``~`` or ``/`` decides
    the shard: that part has at most LONGEST_RUN characters.
    """
    text = check_id(id, "run id")
    if len(text.partition(":")[0]) > LONGEST_RUN:
        raise InvalidName(
            f"run id {_shown(id)} is not usable: its part before the first colon has more than {LONGEST_RUN} "
            "characters, and the ids of its steps begin with it"
        )
    return text


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def raw_tag(stream: str, shard: int) -> str:
    """The word that a raw ``XADD`` task's id begins with: ``r`` + 4 hex digits of the stream's key (+ ``.shard`` past
    0).

    Two streams can make the same entry id in the same millisecond, so the entry id alone would not be unique.
    """
    return f"r{sha1(stream.encode()).hexdigest()[:4]}" + (f".{shard}" if shard else "")


def raw_id(stream: str, shard: int, entry: str) -> str:
    """The id of a task that a raw ``XADD`` without an id added to ``stream`` as ``entry``."""
    return f"{raw_tag(stream, shard)}~{entry}"


def new_id() -> str:
    """A fresh task id: 23 hex digits, ordered by time of creation."""
    return f"{time.time_ns() // 1_000_000:011x}{os.urandom(6).hex()}"
