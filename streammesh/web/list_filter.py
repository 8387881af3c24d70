"""The filters of the run and task lists, as they appear in a URL."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

from streammesh.errors import InvalidPayload
from streammesh.inspection.runs.run_conditions import RunConditions

#: Each is a query parameter and an option of `run ls` and `task ls`.
SEARCH_PARAMETERS = ("header", "prefix", "since", "until", "cursor")
#: The further query parameters of run lists.
RUN_CONDITIONS = ("ended_since", "ended_until", "error_type", "top_level")
#: Only the run list has this parameter, because an archived run cannot be retried.
ARCHIVE = "include_archive"
_TIMES = ("since", "until", "ended_since", "ended_until")


@dataclass(frozen=True, slots=True)
class ListFilter:
    """The non-empty query parameters of a list."""

    values: Mapping[str, str]

    @classmethod
    def of(cls, parameters: Mapping[str, str], *names: str) -> ListFilter:
        """Read the search parameters and `names`."""
        values = {name: parameters.get(name, "").strip() for name in (*names, *SEARCH_PARAMETERS)}
        return cls({name: value for name, value in values.items() if value})

    @property
    def search(self) -> dict[str, str]:
        """The search parameters that are set."""
        names = (*SEARCH_PARAMETERS, *RUN_CONDITIONS, ARCHIVE)
        return {name: self.values[name] for name in names if name in self.values}

    @property
    def has_times(self) -> bool:
        return any(name in self.values for name in _TIMES)

    def link(self, **changes: str | int) -> str:
        """Return the query string with `changes`. It leads to the first page unless `cursor` is among them."""
        return urlencode({name: value for name, value in {**self.values, "cursor": "", **changes}.items() if value})

    def arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for a listing. Raises `InvalidPayload`."""
        name, separator, value = self.values.get("header", "").partition("=")
        if "header" in self.values and not (name and separator):
            raise InvalidPayload(f"invalid header filter {self.values['header']!r:.80}; expected name=value")
        return {
            "headers": {name: value} if name else None,
            "prefix": self.values.get("prefix"),
            "cursor": self.values.get("cursor"),
            "since": self._time("since"),
            "until": self._time("until"),
        }

    def conditions(self) -> RunConditions:
        """Return the further filters of a run list. Raises `InvalidPayload`."""
        ended = self._time("ended_since"), self._time("ended_until")
        return RunConditions.of(*ended, self.values.get("error_type"), "top_level" in self.values)

    def options(self) -> list[str]:
        """Return the search as command-line options."""
        times = {name: time.isoformat() for name in _TIMES if (time := self._time(name))}
        words = []
        for name, value in (self.search | times).items():
            words += [f"--{name.replace('_', '-')}", *([] if name in ("top_level", ARCHIVE) else [value])]
        return words

    def _time(self, name: str) -> datetime | None:
        if name not in self.values:
            return None
        try:
            time = datetime.fromisoformat(self.values[name])
        except ValueError:
            raise InvalidPayload(
                f"invalid {name}={self.values[name]!r:.80}; expected a time such as 2026-11-22T18:30"
            ) from None
        return time if time.tzinfo else time.replace(tzinfo=UTC)
