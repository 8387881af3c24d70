"""Occurrence times: cron across both DST changes, intervals, bounds and invalid rules."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from streammesh.errors import InvalidSchedule
from streammesh.scheduling.recurrence import Recurrence

BERLIN, NEW_YORK = "Europe/Berlin", "America/New_York"


def ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 1000


def comes(rhythm: Recurrence, since: str, count: int) -> list[str]:
    """Local times with their offset, after ``since``."""
    zone = ZoneInfo(rhythm.tz)
    found = islice(rhythm.after(ms(since)), count)
    return [
        datetime.fromtimestamp(at / 1000, zone).isoformat()[5:].replace(":00-0", " -0").replace(":00+0", " +0")
        for at in found
    ]


def test_weekday_cron_skips_the_weekend() -> None:
    assert comes(Recurrence("0 7 * * mon-fri", tz=BERLIN), "2026-11-19T12:00Z", 3) == [
        "11-20T07:00 +01:00",
        "11-23T07:00 +01:00",
        "11-24T07:00 +01:00",
    ]


@pytest.mark.parametrize(
    ("tz", "spring", "expected"),
    [
        (BERLIN, "2027-03-26T12:00Z", ["03-27T02:30 +01:00", "03-28T03:00 +02:00", "03-29T02:30 +02:00"]),
        (NEW_YORK, "2027-03-12T12:00Z", ["03-13T02:30 -05:00", "03-14T03:00 -04:00", "03-15T02:30 -04:00"]),
    ],
)
def test_time_skipped_by_dst_occurs_once_when_the_gap_ends(tz: str, spring: str, expected: list[str]) -> None:
    assert comes(Recurrence("30 2 * * *", tz=tz), spring, 3) == expected


@pytest.mark.parametrize(
    ("tz", "autumn", "cron", "expected"),
    [
        (BERLIN, "2026-10-24T12:00Z", "30 2 * * *", ["10-25T02:30 +02:00", "10-26T02:30 +01:00"]),
        (NEW_YORK, "2026-10-31T12:00Z", "30 1 * * *", ["11-01T01:30 -04:00", "11-02T01:30 -05:00"]),
    ],
)
def test_time_repeated_by_dst_occurs_only_the_first_time(tz: str, autumn: str, cron: str, expected: list[str]) -> None:
    assert comes(Recurrence(cron, tz=tz), autumn, 2) == expected


def test_daily_cron_does_not_occur_again_during_the_hour_that_dst_repeats() -> None:
    second = "2026-10-25T01:10Z"  # 02:10 in Berlin, the second time
    assert comes(Recurrence("30 2 * * *", tz=BERLIN), second, 1) == ["10-26T02:30 +01:00"]


def test_cron_times_skipped_by_a_dst_change_fire_without_duplicates() -> None:
    assert comes(Recurrence("0,30 2,3 * * *", tz=BERLIN), "2027-03-28T00:00Z", 3) == [
        "03-28T03:00 +02:00",
        "03-28T03:30 +02:00",
        "03-29T02:00 +02:00",
    ]


def test_hourly_cron_occurrences_stay_60_minutes_apart_across_dst_changes() -> None:
    for day in ("2026-10-24T22:00Z", "2027-03-27T22:00Z"):
        found = list(islice(Recurrence("0 * * * *", tz=BERLIN).after(ms(day)), 6))
        assert {b - a for a, b in pairwise(found)} == {3_600_000}


def test_cron_for_every_second_hour_occurs_once_in_the_hour_that_dst_repeats() -> None:
    assert comes(Recurrence("30 */2 * * *", tz=BERLIN), "2026-10-24T21:00Z", 3) == [
        "10-25T00:30 +02:00",
        "10-25T02:30 +02:00",
        "10-25T04:30 +01:00",
    ]


def test_interval_is_measured_from_its_anchor_or_start_time() -> None:
    noon = ms("2026-11-22T12:00Z")
    assert list(islice(Recurrence(every=90_000, anchor=noon).after(noon - 1), 2)) == [noon + 90_000, noon + 180_000]
    later = Recurrence(every=90_000, anchor=noon, start=noon + 1000, end=noon + 100_000)
    assert list(later.after(noon - 86_400_000)) == [noon + 1000, noon + 91_000]


def test_no_occurrence_follows_the_end_time() -> None:
    assert Recurrence("0 7 * * *", end=ms("2026-11-23T06:59Z")).first_after(ms("2026-11-22T07:00Z")) is None


def test_newest_missed_occurrences_are_found_after_a_long_outage() -> None:
    now = ms("2036-11-22T12:00:30Z")
    minutes = Recurrence("* * * * *").newest(0, now, 3)
    assert [now - at for at in minutes] == [150_000, 90_000, 30_000]
    assert Recurrence(every=1000, anchor=0).newest(0, now, 2) == [now - 1000, now]
    assert Recurrence("0 0 29 2 *").newest(0, now, 2) == [ms("2032-02-29T00:00Z"), ms("2036-02-29T00:00Z")]
    assert Recurrence("0 0 29 2 *").newest(ms("2033-01-01T00:00Z"), now, 2) == [ms("2036-02-29T00:00Z")]


@pytest.mark.parametrize(
    ("rhythm", "says"),
    [
        (Recurrence(), "one of cron= and every="),
        (Recurrence("0 7 * * *", every=1000), "one of cron= and every="),
        (Recurrence("0 25 * * *"), "Bad hour"),
        (Recurrence("whenever"), "expected minute, hour, day, month and weekday"),
        (Recurrence("0 0 30 2 *"), "Bad day-of-month"),
        (Recurrence("0 7 * * *", tz="Europe/Atlantis"), "not a known time zone"),
        (Recurrence("0 7 * * *", tz="../../etc/passwd"), "not a known time zone"),
        (Recurrence(every=500), "a whole number of seconds"),
        (Recurrence(every=1500), "a whole number of seconds"),
        (Recurrence(every=1000, start=2, end=1), "before"),
    ],
)
def test_invalid_recurrence_raises_invalid_schedule(rhythm: Recurrence, says: str) -> None:
    with pytest.raises(InvalidSchedule, match=says):
        rhythm.check()


FIELDS = st.tuples(
    st.sampled_from(["0", "30", "*/15", "*", "5,35", "59"]),
    st.sampled_from(["2", "*", "*/2", "1-3", "0", "23", "1,2,3"]),
    st.sampled_from(["*", "1", "L", "28-31"]),
    st.sampled_from(["*", "3", "10,11"]),
    st.sampled_from(["*", "sun", "mon-fri"]),
)


@pytest.mark.costly
@given(
    fields=FIELDS,
    tz=st.sampled_from([BERLIN, NEW_YORK, "Australia/Lord_Howe", "America/Havana", "Asia/Kathmandu", "UTC"]),
    since=st.datetimes(datetime(2026, 1, 1), datetime(2028, 12, 31)),  # noqa: DTZ001 (made aware below)
)
@settings(max_examples=200, deadline=None)
@pytest.mark.full
def test_occurrences_are_increasing_repeatable_and_unique_in_local_time(
    fields: tuple[str, ...], tz: str, since: datetime
) -> None:
    """Strictly later each time; asked anew after any one, the next is the same; no local time comes twice unless
    hourly.
    """
    rhythm, zone = Recurrence(" ".join(fields), tz=tz), ZoneInfo(tz)
    rhythm.check()
    begin = int(since.replace(tzinfo=UTC).timestamp() * 1000)
    found = list(islice(rhythm.after(begin), 12))
    assert begin < found[0]
    assert all(a < b for a, b in pairwise(found))
    for a, b in pairwise(found):
        assert rhythm.first_after(a) == b
        assert rhythm.first_after(b - 1) == b
    if fields[1] != "*":
        walls = [datetime.fromtimestamp(at / 1000, zone).replace(tzinfo=None, fold=0) for at in found]
        assert len(set(walls)) == len(walls)
    assert rhythm.newest(begin + 1, found[-1], 5) == found[-5:]
    assert rhythm.newest(begin + 1, found[-1], 100) == found
    assert timedelta(milliseconds=found[0] - begin) < timedelta(days=366 * 29)


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("0 8-18/2 * JAN,jul *", "01-31T18:00 07-01T08:00 07-01T10:00"),
        ("5/20 * * * *", "01-31T17:05 01-31T17:25 01-31T17:45"),
        ("*/45 * * * *", "01-31T17:45 01-31T18:00 01-31T18:45"),
        ("*/90 * * * *", "01-31T18:00 01-31T19:00 01-31T20:00"),
        ("0 9 L * *", "02-28T09:00 03-31T09:00 04-30T09:00"),
        ("0 9 LW * *", "02-26T09:00 03-31T09:00 04-30T09:00"),
        ("0 9 * * mon#1", "02-01T09:00 03-01T09:00 04-05T09:00"),
        ("0 9 * * 5L", "02-26T09:00 03-26T09:00 04-30T09:00"),
        ("0 9 2-3 * mon", "02-01T09:00 02-02T09:00 02-03T09:00 02-08T09:00"),
        ("0 9 */2 * mon", "02-01T09:00 02-15T09:00 03-01T09:00"),
        ("0 9 * * 0", "02-07T09:00"),
        ("0 9 * * 7", "02-07T09:00"),
    ],
)
def test_documented_cron_syntax(cron: str, expected: str) -> None:
    times = comes(Recurrence(cron), "2027-01-31T17:00:00Z", len(expected.split()))
    assert [time[:11] for time in times] == expected.split()


@pytest.mark.parametrize("cron", ["0 9 * * sat-sun", "0 22-2 * * *", "0 9 ? * mon", "0 9 15W * *", "@reboot"])
def test_syntax_of_other_dialects_raises_invalid_schedule(cron: str) -> None:
    with pytest.raises(InvalidSchedule):
        Recurrence(cron).check()


@pytest.mark.parametrize(
    ("cron", "field"),
    [("*/61 * * * *", "minute"), ("0 1,*/36 * * *", "hour"), ("*/75 * * * * *", "second"), ("*/60 */24 * * *", "")],
)
def test_step_that_exceeds_its_field_raises_invalid_schedule(cron: str, field: str) -> None:
    with pytest.raises(InvalidSchedule, match=f"the {field} field") if field else nullcontext():
        Recurrence(cron).check()
