"""Finds the stored values of a run that the types of new code would drop, although the journal replays."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, NamedTuple

from streammesh.declarations.signature import Arguments
from streammesh.errors import PayloadError
from streammesh.runs.encrypted_values import losses_inside, lost_keys
from streammesh.runs.engine.cpython.asyncio_tasks import Scope
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import Record, of_kind
from streammesh.runs.engine.made_fields import with_fields
from streammesh.runs.engine.typed_journal_values import INPUT
from streammesh.runs.signal_readers import readers_of
from streammesh.runs.workflow import Workflow
from streammesh.runtime.encryption_keys import has_keys
from streammesh.serialization.ciphertext import Encryption
from streammesh.serialization.dropped_fields import dropped_fields
from streammesh.serialization.value_builders import Build
from streammesh.serialization.value_errors import ValueMismatch

#: Finds the kind and the name in the place of a value, such as ``0:signal/change.3``.
_PLACE = re.compile(r"(?:.*:)?((?:signal/|update/)?(.+?))(?:\.\d+)?")


class DroppedValue(NamedTuple):
    """``field`` starts with ``input`` or the name of a step, signal or update, as in ``input.plan.seats``."""

    field: str
    problem: str = "the new types drop this stored field; keep it with an alias"

    def is_allowed(self, patterns: Collection[str]) -> bool:
        """Return whether a pattern matches the field, or its last parts."""
        return any(self.field == text or fnmatchcase(f".{self.field}", f"*.{text}") for text in patterns)


class LossCheck:
    """Watches the typed values that one replay of ``journal`` reads."""

    def __init__(self, workflow: Workflow, journal: Sequence[Record], execution: Execution) -> None:
        self._workflow, self._journal, self._execution = workflow, journal, execution
        self._reads: list[tuple[str, Build, Any]] = [(INPUT, partial(_bind, workflow.takes), journal[0]["input"])]
        execution.commands.on_read = self._note

    def _note(self, place: str, build: Build, value: Any) -> None:
        if place != INPUT:
            self._reads.append((place, build, deepcopy(value)))

    def losses(self, ended: str) -> tuple[DroppedValue, ...]:
        """Return the losses after the replay. ``ended`` is the state in which the code finished, or ''."""
        found = {loss for read in self._reads for loss in self._in_read_value(*read)}
        # A failed run can be retried, and continue-as-new carries unread signals over.
        if ended not in ("succeeded", "cancelled"):
            found.update(self._in_unread_signals())
        if has_keys():
            found.update(map(DroppedValue._make, lost_keys(self._journal)))
        return tuple(sorted(found))

    def _in_read_value(self, place: str, build: Build, value: Any) -> Iterator[DroppedValue]:
        source = _names_in(place)[1]
        # The replay itself has dealt with an invalid value.
        with suppress(ValueMismatch, PayloadError):
            yield from _in_value(source, build, value)
            # Generated fields are stored apart from the value.
            for made in self._execution.cursor.known.get(f"{place}/defaults", {}).get("payload", ()):
                try:
                    yield from (
                        DroppedValue(source + field) for field in dropped_fields(build, with_fields(value, [made]))
                    )
                except (ValueMismatch, PayloadError):
                    yield DroppedValue(".".join([source, *(key for key in made[0] if isinstance(key, str))]))

    def _in_unread_signals(self) -> Iterator[DroppedValue]:
        unread = [*self._execution.signals.unread()]
        read = Counter(signal["name"] for signal in of_kind("signal", self._journal))
        read.subtract(name for name, _ in unread)
        readers = {name: self._readers(name, read[name] > 0) for name in dict(unread)}
        for name, payload in unread:
            kind, source = ("update", name[7:]) if name.startswith("update ") else ("signal", name)
            value = payload.get("given", {}) if kind == "update" and isinstance(payload, dict) else payload
            for build in readers[name]:
                if build is not None:
                    yield from _in_unread_value(kind, source, build, value)
                elif value not in (None, {}):
                    yield DroppedValue(
                        source,
                        f"this unread {kind} cannot be checked, because no line of the workflow reads it with a fixed "
                        "type; wait until the run has read it",
                    )

    def _readers(self, name: str, was_read: bool) -> list[Build | None]:
        """Return how the code may deserialize the next signal called ``name``. None stands for an unknown type."""
        if name.startswith("update ") and (handler := self._execution.commands.updates.get(name[7:])):
            return [partial(_bind, handler[1])]
        own = _names_in(Scope("").next_path(name[:64], "signal/"))[0]
        seen = {build for place, build, _ in self._reads if _names_in(place)[0] == own}
        written = readers_of(self._workflow.function, name)
        if seen:
            # The type of an earlier signal stands in for a line whose type is unknown.
            return [*seen, *filter(None, written)]
        return written if written or was_read else [None]


def _in_value(source: str, build: Build, value: Any) -> list[DroppedValue]:
    """Raises ValueMismatch or PayloadError if the value is invalid."""
    found = [DroppedValue(source + field) for field in dropped_fields(build, value)]
    if Encryption.imported and has_keys():
        found += map(DroppedValue._make, losses_inside(source, build(deepcopy(value))))
    return found


def _in_unread_value(kind: str, source: str, build: Build, value: Any) -> list[DroppedValue]:
    try:
        return _in_value(source, build, value)
    except (ValueMismatch, PayloadError) as error:
        outcome = "skipped" if kind == "signal" else "rejected"
        return [DroppedValue(source, f"this unread {kind} would be {outcome} ({error}); change the type")]


def _bind(takes: Arguments, fields: Any) -> dict[str, Any]:
    return takes.bind(dict(fields), "input", "the function")


def _names_in(place: str) -> tuple[str, str]:
    """Return the name in a place with and without its kind."""
    found = _PLACE.fullmatch(place)
    return (found[1], found[2]) if found else (place, place)
