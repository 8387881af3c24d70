"""Validates the filters that task lists and run lists share."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import TypeVar

from streammesh.errors import InvalidPayload
from streammesh.runs.record import RunState
from streammesh.tasks.record import TaskState
from streammesh.wire.option_checks import several, whole
from streammesh.wire.text_checks import shown
from streammesh.wire.times import iso

State = TypeVar("State", TaskState, RunState)
#: The default number of records that one script call examines for a list.
LOOKED_AT = 1000


def states_of(given: str | Collection[str] | None, kind: type[State]) -> frozenset[State]:
    """Parse one state name, several names, or None for all states. `open` means every state that is not final.

    Raises `InvalidPayload` for an unknown state.
    """
    known = list(kind)
    names = [given] if isinstance(given, str) else known if given is None else [*several(given, "state")]
    for name in names:
        if name != "open" and name not in known:
            what = kind.__name__.removesuffix("State").lower()
            raise InvalidPayload(
                f"{shown(name)} is not a {what} state; expected one of: {', '.join(known)}. Use 'open' for all "
                f"unfinished {what}s"
            )
    return frozenset(state for state in known if state in names or ("open" in names and not state.final))


def since_text(since: datetime | None, name: str = "since") -> str:
    """Format the argument `name` like a record timestamp, or return "" for None. Raises `InvalidPayload` if naive."""
    if since is None:
        return ""
    if not isinstance(since, datetime):
        raise InvalidPayload(f"invalid {name}={since!r}: expected a datetime with a time zone")
    if since.tzinfo is None:
        raise InvalidPayload(f"{name}={since.isoformat()} has no time zone; use datetime.now(UTC) or .astimezone()")
    return iso(since.timestamp() * 1000)


def check_limit(limit: int) -> int:
    """Validate the maximum length of a list. Raises `InvalidPayload`."""
    return whole(limit, "limit", least=1, error=InvalidPayload)
