"""The run filters that have no index: end time, error type and top-level runs.

`meets_conditions` in lua/lib/index_search.lua applies the same rules.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from streammesh.errors import InvalidPayload
from streammesh.inspection.list_filters import since_text
from streammesh.runs.record import RunState
from streammesh.wire.error_text import error_type_of
from streammesh.wire.option_checks import switch
from streammesh.wire.text_checks import plain

#: The prefix of a run's error if the run failed because a step or child run failed.
_STEP_FAILED = "StepFailed: "
_MEMBERS = re.compile(r" sub-exceptions?\): (.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class RunConditions:
    """Validated conditions on a run's record. An empty value sets no condition."""

    ended_since: str = ""
    ended_until: str = ""
    error_type: str = ""
    top_level: bool = False

    @classmethod
    def of(
        cls,
        ended_since: datetime | None = None,
        ended_until: datetime | None = None,
        error_type: object = None,
        top_level: bool = False,
    ) -> RunConditions:
        """Validate the filters of `Mesh.runs`. Raises `InvalidPayload`."""
        if error_type is not None and not (isinstance(error_type, str) and error_type.isidentifier()):
            raise InvalidPayload(
                f"invalid error type {error_type!r:.80}: expected a class name without its module, such as 'KeyError'"
            )
        times = since_text(ended_since, "ended_since"), since_text(ended_until, "ended_until")
        return cls(*times, plain(error_type or ""), switch(top_level, "top_level", error=InvalidPayload))

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments for the search script."""
        return self.ended_since, self.ended_until, self.error_type, "1" if self.top_level else ""

    def possible(self, states: Collection[str]) -> Collection[str]:
        """Return the `states` in which a run can meet the conditions."""
        if self.error_type:
            return [state for state in states if state == RunState.FAILED]
        if self.ended_since or self.ended_until:
            return [state for state in states if RunState(state).final]
        return states

    def met_by(self, record: Mapping[str, Any]) -> bool:
        ended = record.get("finished_at")
        if self.ended_since and not (ended and ended >= self.ended_since):
            return False
        if self.ended_until and not (ended and ended < self.ended_until):
            return False
        name = self.error_type
        if name and name != record.get("cause_type") and not _has_error_type(record.get("error") or "", name):
            return False
        return not (self.top_level and record.get("parent"))


def error_types(error: str) -> list[str]:
    """Return the class name of a run's error, followed by the class names of the causes of a `StepFailed`."""
    names = [error_type_of(error)]
    while error.startswith(_STEP_FAILED):
        error = error.removeprefix(_STEP_FAILED)
        names.append(error_type_of(error))
    return [name for name in names if name]


def _has_error_type(error: str, name: str) -> bool:
    """Return whether the error has the class ``name``, or is an exception group whose message lists that class."""
    members = _MEMBERS.search(error)
    return any(
        name in error_types(text) for text in (error, *(re.findall("; ([^;]*)", f"; {members[1]}") if members else ()))
    )


NO_CONDITIONS = RunConditions()
