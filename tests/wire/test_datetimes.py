"""Datetimes and durations round-trip exactly or are rejected, including those from third-party libraries."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of


@dataclass
class Price:
    value: Any


def test_datetime_whose_utc_offset_includes_seconds_round_trips() -> None:
    when = datetime(1880, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert datetime.fromisoformat(codec.decode(codec.encode(when))) == when


def test_time_of_day_with_a_named_zone_raises_invalid_payload() -> None:
    """It has no offset without a day, so its text would be that of a time without a zone."""
    with pytest.raises(InvalidPayload, match="needs a date to determine the UTC offset; use a datetime"):
        codec.encode({"at": time(7, tzinfo=ZoneInfo("Europe/Berlin"))})


@settings(max_examples=200, deadline=None)
@given(st.timedeltas() | st.builds(datetime.replace, st.datetimes(), fold=st.sampled_from([0, 1])) | st.times())
@example(timedelta(days=100_000, microseconds=1))
@example(timedelta.max)
@example(datetime(2026, 10, 25, 2, 30, fold=1))  # noqa: DTZ001
@example(time(2, 30, fold=1))
def test_datetime_or_duration_round_trips_exactly_or_is_rejected(value: Any) -> None:
    shape = shape_of(type(value))
    assert shape is not None
    for within in (lambda one: one, lambda one: {"a": [Price(one)]}):
        if getattr(value, "fold", 0):
            with pytest.raises(InvalidPayload, match="fold=1 without a time zone"):
                codec.encode(within(value))
            continue
        plain = codec.decode(codec.encode(within(value)))
        built = shape.build(plain["a"][0]["value"] if isinstance(plain, dict) else plain)
        assert built == value


class Nanoseconds(datetime):
    """As the moments of pandas: finer than Python's, and one of them is none."""

    rest = "001"

    def isoformat(self, *_: Any, **__: Any) -> str:
        return "NaT" if self.rest == "NaT" else f"{datetime.isoformat(self, timespec='microseconds')}{self.rest}"

    def __eq__(self, other: object) -> bool:
        return self.rest == "" and datetime.__eq__(self, other)

    __hash__ = datetime.__hash__


@pytest.mark.parametrize("rest", ["", "001", "NaT"])
def test_third_party_datetime_round_trips_or_is_rejected(rest: str) -> None:
    moment = Nanoseconds(2026, 1, 2, tzinfo=UTC)
    moment.rest = rest
    if not rest:
        assert datetime.fromisoformat(codec.decode(codec.encode(moment))) == datetime(2026, 1, 2, tzinfo=UTC)
        return
    for within in (moment, [moment], {"at": moment}, Price(moment), {moment: 1}):
        with pytest.raises(InvalidPayload):
            codec.encode(within)


def test_ambiguous_dst_hour_is_distinguished_by_its_offset() -> None:
    first, second = (datetime(2026, 10, 25, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin")) for fold in (0, 1))
    assert datetime.fromisoformat(codec.decode(codec.encode(second))) - datetime.fromisoformat(
        codec.decode(codec.encode(first))
    ) == timedelta(hours=1)
