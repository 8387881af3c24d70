"""Computes the occurrences of a cron expression or an interval. All times are Unix timestamps in ms.

Cron times are wall-clock times in the schedule's zone. Times that daylight saving skips fire once, when the gap ends.
A time that occurs twice fires on its first occurrence. An expression that matches every hour follows elapsed time
instead, so that no hour is skipped or merged.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from streammesh.errors import InvalidSchedule
from streammesh.wire.text_checks import shown

#: Agents parse an expression on their event loop for every occurrence. Only writing a schedule checks this.
MAX_CRON_CHARS = 1024
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * sun",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_SAMPLE_DATE = datetime(2026, 1, 1)  # noqa: DTZ001 (any date works for validating an expression)
#: The fields of an expression from right to left, with their numbers of values.
_FIELDS = (("weekday", 7), ("month", 12), ("day", 31), ("hour", 24), ("minute", 60), ("second", 60))


def zone_of(name: str) -> ZoneInfo:
    """Return the time zone ``name``. Raises InvalidSchedule."""
    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError, TypeError):
        raise InvalidSchedule(
            f"tz={shown(name)} is not a known time zone; expected a name such as Europe/Berlin or UTC"
        ) from None


@dataclass(frozen=True, slots=True)
class Recurrence:
    """A ``cron`` expression in the zone ``tz``, or an interval of ``every`` ms.

    ``cron`` has five fields, or six with leading seconds, or is an alias such as ``@daily``. An interval counts from
    ``anchor``. If ``start`` is set, it counts from ``start``, which is then the first occurrence. All occurrences lie
    between ``start`` and ``end``, inclusive.
    """

    cron: str = ""
    every: int = 0
    tz: str = "UTC"
    anchor: int = 0
    start: int | None = None
    end: int | None = None

    def check(self) -> None:
        """Raise InvalidSchedule if the recurrence is invalid."""
        zone_of(self.tz)
        if bool(self.cron) == bool(self.every):
            raise InvalidSchedule("a schedule needs exactly one of cron= and every=")
        if len(self.cron) > MAX_CRON_CHARS:
            raise InvalidSchedule(f"cron={shown(self.cron)} has over {MAX_CRON_CHARS} characters; use ranges and steps")
        if self.cron:
            try:
                found = next(CronSim(self._expression, _SAMPLE_DATE), None)
            except CronSimError as error:
                raise InvalidSchedule(
                    f"cron={self.cron!r} is invalid ({error}); expected minute, hour, day, month and weekday, "
                    "optionally preceded by seconds, such as '0 7 * * mon-fri'"
                ) from None
            if found is None:
                raise InvalidSchedule(
                    f"cron={self.cron!r} matches no date in the next 50 years, so the schedule would never fire; check "
                    "the day, month and weekday fields"
                )
            _check_steps(self._expression)
        elif self.every < 1000 or self.every % 1000:
            raise InvalidSchedule(
                f"every={self.every / 1000:g} is invalid: expected a whole number of seconds, at least 1"
            )
        if self.start is not None and self.end is not None and self.end < self.start:
            raise InvalidSchedule("end= is before start=, so the schedule would never fire; pass a later end=")

    @property
    def _expression(self) -> str:
        return _ALIASES.get(self.cron.strip().lower(), self.cron)

    def after(self, moment: int) -> Iterator[int]:
        """Iterate over the occurrences after ``moment``, in order."""
        if self.start is not None:
            moment = max(moment, self.start - 1)
        occurrences = self._interval(moment) if self.every else self._cron(moment)
        return occurrences if self.end is None else takewhile(lambda at: at <= (self.end or 0), occurrences)

    def first_after(self, moment: int) -> int | None:
        return next(self.after(moment), None)

    def newest(self, since: int, until: int, limit: int) -> list[int]:
        """Return the last ``limit`` occurrences from ``since`` to ``until``, inclusive, oldest first.

        The search starts at ``until``, so a long span does not make it slower.
        """
        window = self.every * limit if self.every else 3_600_000
        while True:
            begin = max(since, until - window)
            found = deque(takewhile(lambda at: at <= until, self.after(begin - 1)), maxlen=limit)
            if begin == since or len(found) == limit:
                return list(found)
            window *= 2

    def _interval(self, moment: int) -> Iterator[int]:
        origin, first = (self.anchor, 1) if self.start is None else (self.start, 0)
        count = max(first, (moment - origin) // self.every + 1)
        while True:
            yield origin + count * self.every
            count += 1

    def _cron(self, moment: int) -> Iterator[int]:
        zone = zone_of(self.tz)
        local = datetime.fromtimestamp(moment // 1000, UTC).astimezone(zone)
        hourly = len(CronSim(self._expression, _SAMPLE_DATE).hours) == 24
        last = moment
        for wall in CronSim(self._expression, local if hourly else local.replace(tzinfo=None, fold=0)):
            at = int((wall if hourly else _resolve_wall_time(wall, zone)).timestamp()) * 1000
            # Daylight saving changes can map several wall times to one instant. Yield each instant once.
            if at > last:
                last = at
                yield at


def _check_steps(expression: str) -> None:
    for field, (name, size) in zip(reversed(expression.split()), _FIELDS, strict=False):
        if any(int(step) > size for step in re.findall(r"/(\d+)", field)):
            raise InvalidSchedule(
                f"cron={expression!r} has a step in {field!r} that exceeds the {size} values of the {name} field, so "
                "it would match only the first value of its range; for a longer interval, use every= or @agent.every"
            )


def _resolve_wall_time(wall: datetime, zone: ZoneInfo) -> datetime:
    """Return the first instant at which the zone's clocks show ``wall``, or the end of the gap that skips it."""
    while True:
        aware = wall.replace(tzinfo=zone, fold=0)
        if aware.astimezone(UTC).astimezone(zone).replace(tzinfo=None, fold=0) == wall:
            return aware
        wall = wall.replace(second=0) + timedelta(minutes=1)
