"""Converts the options of a start to the fields of the run's record."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta

from streammesh.wire.limit_options import TaskKey, check_key
from streammesh.wire.option_checks import header_fields, seconds
from streammesh.wire.times import moment, when


def start_pairs(
    *,
    delay: float | timedelta | None = None,
    at: datetime | None = None,
    deadline: float | timedelta | datetime | None = None,
    headers: Mapping[str, str] | None = None,
    retention: float | timedelta | None = None,
    key: TaskKey | None = None,
) -> dict[str, str]:
    """Validate the options, and return the ``pairs`` for `Journal.start`."""
    pairs = header_fields(headers) | ({"begins": begins} if (begins := when(delay, at)) else {})
    if deadline is not None:
        pairs["deadline"] = moment(deadline, "deadline")
    if retention is not None:
        pairs["retention"] = str(int(seconds(retention, "retention") * 1000))
    if key is not None:
        pairs["key"] = check_key(key)
    return pairs
