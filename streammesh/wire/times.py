"""Time formats: ISO 8601 UTC for display, milliseconds for the scripts, and short durations for display."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from streammesh.errors import InvalidPayload
from streammesh.wire.option_checks import seconds, seconds_left

#: The suffix of an ID that a schedule generates. A manual occurrence and the seed of a run each add one more part.
_OCCURRENCE = re.compile(r"~(\d{8}T\d{6}Z)(\.\w+)?(~\w+)?$")


def when(delay: float | timedelta | None, at: datetime | None) -> str:
    """Encode a task's start time for the scripts. '' means immediately. Raises InvalidPayload."""
    if delay is not None and at is not None:
        raise InvalidPayload("pass delay= or at=, not both")
    if at is not None:
        if not isinstance(at, datetime):
            raise InvalidPayload(f"invalid at={at!r}: expected a datetime with a time zone")
        return moment(at, "at")
    if delay is None or delay == 0:
        return ""
    return _from_now(seconds(delay, "delay", error=InvalidPayload))


def moment(value: object, what: str) -> str:
    """Encode a duration as '+ms', relative to the Redis clock, or a datetime as Unix milliseconds."""
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise InvalidPayload(f"{what}={value.isoformat()} has no time zone; use datetime.now(UTC) or .astimezone()")
        # The scripts do not accept negative numbers, and 0 is also in the past.
        return str(max(0, int(value.timestamp() * 1000)))
    return _from_now(seconds_left(value, what, error=InvalidPayload))


def scheduled_time(id: str, occurrence: str = "") -> datetime | None:
    """Return the scheduled start time of a task or run, or None if no schedule generated its ID.

    A task's header ``occurrence`` wins, because a debounced task has the first call's ID and the last call's headers.
    """
    if not (found := _OCCURRENCE.search(id)):
        return None
    with suppress(ValueError):
        return datetime.strptime(occurrence, "%Y-%m-%dT%H:%M:%SZ").replace(tzinfo=UTC)
    return datetime.strptime(found[1], "%Y%m%dT%H%M%S%z")


def _from_now(span: float) -> str:
    return f"+{int(span * 1000)}"


def iso_now() -> str:
    """Return the local clock's time in UTC, for fields that are only displayed."""
    return _zulu(datetime.now(UTC))


def iso(ms: float) -> str:
    """Format Unix milliseconds as ISO 8601 UTC. An out-of-range number is returned as a plain string."""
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
    """Format seconds as ``0.4s``, ``12s``, ``3m12s``, ``2h05m`` or ``3d4h``. None gives ''."""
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
    """Parse the deadline field of a stream entry. Raises InvalidPayload."""
    try:
        value = int(text) if len(text) <= 15 else -1
    except ValueError:
        value = -1
    if value < 0:
        raise InvalidPayload(
            f"the stream entry's deadline {text[:40]!r} is invalid: expected Unix time in milliseconds"
        )
    return float(value)


def epoch_ms(text: object) -> float | None:
    """Convert an ISO timestamp to Unix time in ms, or return None if it is invalid."""
    if not isinstance(text, str):
        return None
    try:
        return datetime.fromisoformat(text).timestamp() * 1000
    except (ValueError, OverflowError):
        return None
