"""Points in time in the formats of the wire: ISO-8601 UTC for people, ms for the server; and spans for people."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from streammesh.errors import InvalidPayload
from streammesh.wire.option_checks import seconds, seconds_left

#: The end of the id that a schedule gives. An occurrence that an operator starts has a word more, and so has the seed
#: of a run.
_OCCURRENCE = re.compile(r"~(\d{8}T\d{6}Z)(\.\w+)?(~\w+)?$")


def when(delay: float | timedelta | None, at: datetime | None) -> str:
    """The time at which a task is to be queued, in the format of the scripts: '' for at once. Raises InvalidPayload."""
    if delay is not None and at is not None:
        raise InvalidPayload("delay= and at= are both given; give one")
    if at is not None:
        if not isinstance(at, datetime):
            raise InvalidPayload(f"at={at!r} is not usable: expected a datetime with a time zone")
        return moment(at, "at")
    if delay is None or delay == 0:
        return ""
    return _from_now(seconds(delay, "delay", error=InvalidPayload))


def moment(value: object, what: str) -> str:
    """'+ms' for seconds from now by the server's clock, ms since 1970 for a point in time (0 for one before 1970)."""
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise InvalidPayload(f"{what}={value.isoformat()} has no time zone; use datetime.now(UTC) or .astimezone()")
        # Scripts and entries have no negative numbers; 0 is in the past, too.
        return str(max(0, int(value.timestamp() * 1000)))
    return _from_now(seconds_left(value, what, error=InvalidPayload))


def scheduled_time(id: str) -> datetime | None:
    """When a schedule wanted the task or run with that id to start; None where no schedule has made it."""
    found = _OCCURRENCE.search(id)
    return datetime.strptime(found[1], "%Y%m%dT%H%M%S%z") if found else None


def _from_now(span: float) -> str:
    return f"+{int(span * 1000)}"


def iso_now() -> str:
    """Now, by this machine's clock, for fields that only people read."""
    return _zulu(datetime.now(UTC))


def iso(ms: float) -> str:
    """ms since 1970 as ISO-8601 UTC; a number that is no valid point in time stays as it is."""
    try:
        second, rest = divmod(math.floor(ms), 1000)
        return f"{_second(second)}.{rest:03}Z"
    except (ValueError, OverflowError, OSError):
        return str(ms)


@lru_cache(maxsize=4)
def _second(second: int) -> str:
    return _zulu(datetime.fromtimestamp(second, UTC)).removesuffix(".000Z")


def _zulu(point: datetime) -> str:
    return point.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def duration(seconds: float | None) -> str:
    """``0.4s 12s 3m12s 2h05m 3d4h``; '' for None."""
    if seconds is None:
        return ""
    if not math.isfinite(seconds):
        return "?"
    if seconds < 9.95:
        return f"{seconds:.1f}s".replace(".0s", "s")
    whole = round(seconds)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m{whole % 60:02d}s"
    if whole < 86400:
        return f"{whole // 3600}h{whole % 3600 // 60:02d}m"
    return f"{whole // 86400}d{whole % 86400 // 3600}h"


def milliseconds(text: str) -> float:
    """The ms of a deadline, from its text in an entry. Raises InvalidPayload."""
    try:
        value = int(text) if len(text) <= 15 else -1
    except ValueError:
        value = -1
    if value < 0:
        raise InvalidPayload(f"the entry's deadline {text[:40]!r} is not usable; expected ms since 1970")
    return float(value)
