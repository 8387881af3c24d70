"""Identifies the local steps of a run, for their idempotency keys (see `wire.work_key`).

A path cannot identify a step: a retry shifts paths, and an interrupted step leaves no record by which to follow it.
A step is therefore identified by its name, the main part of its digest, and a number that tells equal calls apart.

A new step takes the lowest number that no other step holds. Its record stores the number as ``nth``, unless it is 0.
Interrupted steps leave gaps, which the next execution fills in the same order. A retry frees the numbers of the steps
that it runs again, including those in the ``interrupted`` field of its record. If a step may or may not be one of
those, it has no key, and its record has ``keyless``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter

from streammesh.runs.engine.call_digest import Match, compare, is_provable, main_part
from streammesh.runs.engine.earlier_calls import RecordedCall
from streammesh.runs.engine.journal_records import Record, only
from streammesh.text.commands import command_line

#: The record fields that this module writes.
_FIELDS = ("nth", "keyless")
#: After each retry, calls that cannot be compared are numbered from the next multiple of this.
_NUMBERS_PER_RETRY = 1_000_000

#: A step's name and the main part of its digest.
_Call = tuple[str, str]


def identity_of(name: str, fields: Record) -> tuple[str, str, int]:
    """Return what identifies a numbered step within one generation of its run."""
    return name, main_part(fields), fields.get("nth", 0)


def keyless_reason(run: str, fields: Record) -> str:
    """Explain why a step with the field ``keyless`` has no key."""
    return (
        f"the retry cannot tell whether this step repeats the unfinished step {fields['keyless']}: an argument "
        "cannot be compared, or may differ only by a time, a random value, a default or a module name. Check whether "
        f"that step took effect, then start a fork: {command_line('run fork --from STEP', run)}"
    )


class StepNumbers:
    """Numbers the local steps of one execution."""

    __slots__ = ("_failed", "_held", "_kept", "_next", "_released", "_unread", "_unrecorded")

    def __init__(self) -> None:
        #: Records are indexed on demand, because many executions start no local step.
        self._unread: list[Record] = []
        self._held: set[tuple[str, str, int]] = set()
        #: By call and first number: where the search for a gap continues.
        self._next: dict[tuple[str, str, int], int] = {}
        #: The failed steps that a retry runs again, in the order of their numbers.
        self._failed: dict[_Call, dict[int, RecordedCall]] = {}
        #: The record fields of the library steps whose next attempt may follow, by number.
        self._released: dict[_Call, dict[int, Record]] = {}
        #: By path: the name, fields and notification count of each step that has no outcome yet.
        self._unrecorded: dict[str, tuple[str, Record, int]] = {}
        #: For each retry: how many leading notifications it left unchanged.
        self._kept: Sequence[int] = ()

    def read(self, commands: Iterable[Record]) -> None:
        """Note the commands that other executions have recorded."""
        self._unread += commands

    def read_retries(self, records: Sequence[Record], calls: Sequence[RecordedCall]) -> None:
        """Note the journal of a retried run, and its ``calls``."""
        retries = [(index, record) for index, record in enumerate(records) if record["what"] == "retry"]
        self._kept = [retry["kept"] for _, retry in retries]
        steps = [call for call in calls if call.name[0] == "step"] + [
            RecordedCall(index, step, retried=True, kept=min(self._kept[attempt:]), attempt=attempt)
            for attempt, (index, retry) in enumerate(retries)
            for step in retry.get("interrupted", ())
        ]
        latest: dict[tuple[str, str, int], RecordedCall] = {}
        for call in sorted(steps, key=attrgetter("index")):
            former = latest.get(identity := identity_of(call.name[1], call.record))
            # A library starts again with its first attempt.
            if not (former and former.retried and call.retried and former.attempt == call.attempt):
                latest[identity] = call
        self._held.update(latest)
        for name, main, number in sorted(identity for identity, call in latest.items() if call.retried):
            self._failed.setdefault((name, main), {})[number] = latest[name, main, number]

    def assign(self, path: str, name: str, fields: Record, after: int) -> None:
        """Add a number to the record ``fields`` of a step that is issued after ``after`` notifications."""
        self._unrecorded[path] = name, fields, after
        if self._unread:
            steps = (record for record in self._unread if record["what"] in ("step", "begin"))
            self._held.update(identity_of(step["name"], step) for step in steps)
            self._unread = []
        main = main_part(fields)
        if self._released and (released := self._released.get((name, main))):
            self.inherit(name, fields, next(iter(released.values())))
            return
        first = self._first_number(after) if self._kept and not is_provable(fields) else 0
        number = self._next.get((name, main, first), first)
        while (name, main, number) in self._held:
            number += 1
        if self._failed and (earlier := self._failed_step(path, name, fields, after, number)):
            self.inherit(name, fields, earlier)
            return
        self._next[name, main, first] = number + 1
        if number:
            fields["nth"] = number

    def inherit(self, name: str, fields: Record, earlier: Record) -> None:
        """Give a step the number of the equal step ``earlier``."""
        fields.pop("keyless", None)
        fields |= only(earlier, _FIELDS)
        self.hold(name, fields)

    def hold(self, name: str, fields: Record) -> None:
        """Note that the workflow has issued a step that already has its number."""
        for free in (self._failed, self._released):
            if free and (numbers := free.get((name, main_part(fields)))):
                numbers.pop(fields.get("nth", 0), None)

    def finished(self, record: Record) -> None:
        """Note a step's outcome. If a library announces another attempt, the next equal step gets the same number."""
        self._unrecorded.pop(record["path"], None)
        if "data" in record and isinstance(record["data"], dict) and record["data"].get("again"):
            self._released.setdefault((record["name"], main_part(record)), {})[record.get("nth", 0)] = record

    def interrupted(self) -> list[Record]:
        """Describe the steps without an outcome, so that a retry can recognize them."""
        return [
            {"what": "step", "path": path, "name": name, "after": after, **only(fields, ("args", *_FIELDS))}
            for path, (name, fields, after) in self._unrecorded.items()
        ]

    def _first_number(self, after: int) -> int:
        """Skip the gaps from before a retry that changed the events up to here. They may belong to other calls."""
        return _NUMBERS_PER_RETRY * max((count for count, kept in enumerate(self._kept, 1) if kept < after), default=0)

    def _failed_step(self, path: str, name: str, fields: Record, after: int, gap: int) -> Record | None:
        """Return the failed step with a number below ``gap`` that this step repeats. Set ``keyless`` if in doubt."""
        similar = ""
        for number, call in self._failed.get((name, main_part(fields)), {}).items():
            if number > gap:
                break
            in_place = call.is_fixed_in_place and (call.path, call.record["after"]) == (path, after)
            if in_place or compare(call.record, fields) is Match.EQUAL:
                return call.record
            similar = similar or call.path
        if similar:
            fields["keyless"] = similar
        return None
