"""The options that lists of tasks and of runs share: in which states, and since when."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import TypeVar

from streammesh.errors import InvalidPayload
from streammesh.runs.record import RunState
from streammesh.tasks.record import TaskState
from streammesh.wire.option_checks import several, whole
from streammesh.wire.times import iso

State = TypeVar("State", TaskState, RunState)
#: The most records of a shard that a list reads for a command; a page of the console reads fewer.
LOOKED_AT = 1000


def states_of(given: str | Collection[str] | None, kind: type[State]) -> frozenset[State]:
    """The states that the caller names: one word, several, or none for all; ``open`` is every state that is not final.

    Raises InvalidPayload for a word that is no state.
    """
    known = list(kind)
    words = [given] if isinstance(given, str) else known if given is None else [*several(given, "state")]
    for word in words:
        if word != "open" and word not in known:
            what = kind.__name__.removesuffix("State").lower()
            raise InvalidPayload(f"{word!r} is no state of a {what}; expected open, {', '.join(known)}")
    return frozenset(state for state in known if state in words or ("open" in words and not state.final))


def since_text(since: datetime | None) -> str:
    """The point in time as records have it, '' for None. Raises InvalidPayload when it has no time zone."""
    if since is None:
        return ""
    if not isinstance(since, datetime):
        raise InvalidPayload(f"since={since!r} is not usable: expected a datetime with a time zone")
    if since.tzinfo is None:
        raise InvalidPayload(f"since={since.isoformat()} has no time zone; use datetime.now(UTC) or .astimezone()")
    return iso(since.timestamp() * 1000)


def check_limit(limit: int) -> int:
    """The most records that a list has. Raises InvalidPayload."""
    return whole(limit, "limit", least=1, error=InvalidPayload)
