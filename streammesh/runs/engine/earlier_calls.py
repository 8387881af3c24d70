"""Reads the calls of a journal together with their outcomes, including those that a retry has superseded.

A retry keeps every journal record. It marks the failure, the commands without an outcome and the commands issued after
the failure as ``superseded``. A replay skips such records, and their ``was`` field holds their former kind. The retry
then appends:

    {"what":"patched","path":"retry/2",…}                     tells a replay that the run was retried
    {"what":"retry","by":"ada","steps":["summarize.3"],"kept":4,"children":{"doc-7:a":true},…}

A later command that repeats a superseded one has that record's index in ``repeats``, and keeps its ID. An auction needs
a new ID. ``resent`` records note that the commands without an outcome were sent again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.runs.child_ids import child_id
from streammesh.runs.engine.journal_records import (
    COMMANDS,
    CommandRecord,
    Kind,
    Record,
    inherited_count,
    kind_of,
    sent_again,
)


def scope_of(path: str) -> str:
    """Return the task or section that issued the command at ``path``."""
    return path.rpartition(":")[0]


def is_task(scope: str) -> bool:
    """Return whether a scope is that of an asyncio task. Sections and update handlers have names instead."""
    return not scope.strip("c0123456789.")


def parents_of(scope: str) -> Iterator[str]:
    """Yield the ancestor tasks of ``scope``, up to the workflow's main task."""
    while scope:
        scope = scope.rpartition(".")[0]
        yield scope


@dataclass(slots=True, eq=False)
class RecordedCall:
    """A recorded command and its outcome."""

    index: int
    record: Record
    outcome: Record | None = None
    #: Whether the step runs at most once.
    once: bool = False
    #: Whether a retry has selected this call to run again.
    retried: bool = False
    #: Whether a later command has repeated this call.
    repeated: bool = False
    #: The failed call whose error handler issued this call, and whether a retry has made that handler obsolete.
    handles: RecordedCall | None = None
    in_handler: bool = False
    #: For a superseded call: the number of notifications at the start of the journal that no retry has changed.
    kept: int = -1
    #: The number of retries before this call.
    attempt: int = 0
    #: The generated fields of its result (see `with_defaults`).
    defaults: Any = None

    @property
    def path(self) -> str:
        return self.record["path"]

    @property
    def name(self) -> tuple[Kind, str]:
        """The kind and the name."""
        return kind_of(self.record), self.record["name"]

    def precedes(self, other: RecordedCall) -> bool:
        """Return whether this call came before ``other``. Calls from different attempts have no known order."""
        return self.attempt == other.attempt and self.index < other.index

    @property
    def is_available(self) -> bool:
        """Whether the call is superseded and no new command has repeated it yet."""
        return self.record["what"] == "superseded" and not self.repeated

    @property
    def succeeded(self) -> bool:
        return self.outcome is not None and "result" in self.outcome

    @property
    def is_fixed_in_place(self) -> bool:
        """Whether a replay issues the call at the same point as before, so that its path identifies it."""
        return self.record["after"] <= self.kept and not self.in_handler


def read_calls(records: Sequence[Record]) -> list[RecordedCall]:
    """Return all commands except ``patched`` records, in journal order."""
    inherited = inherited_count(records)
    calls: dict[int, RecordedCall] = {}
    latest: dict[str, RecordedCall] = {}
    retries: list[tuple[int, int]] = []
    for index, record in enumerate(records):
        kind = kind_of(record)
        if kind == "retry":
            retries.append((index, record["kept"]))
            for path in latest.keys() & record["steps"]:
                latest[path].outcome, latest[path].retried = None, True
        elif kind == "patched":
            if record["name"] == "made" and (call := latest.get(record["path"].removesuffix("/defaults"))):
                call.defaults = record["payload"]
        elif kind in COMMANDS:
            call = RecordedCall(index, record, attempt=len(retries), handles=latest.get(record.get("handling", "")))
            if begin := _complete_step(call, latest.get(record["path"])):
                del calls[begin.index]
            if index >= inherited and (earlier := calls.get(repeated_index(record))):
                earlier.repeated = True
            calls[index] = latest[call.path] = call
        elif record.get("of") in latest:
            latest[record["of"]].outcome = record
    _place(list(calls.values()), retries)
    return list(calls.values())


def repeated_index(record: CommandRecord) -> int:
    """Return the index of the superseded command that a command repeats, or -1."""
    return record.get("repeats", record.get("copies", -1))


def _complete_step(call: RecordedCall, former: RecordedCall | None) -> RecordedCall | None:
    """Set a local step's ``outcome`` and ``once``. Return the ``former`` call at its path, if that was its start."""
    if _is_begin(call.record):
        call.once = True
    elif kind_of(call.record) == "step":
        begin = former if former and _is_begin(former.record) else None
        # A reused outcome has no `begin` record.
        call.outcome, call.once = call.record, begin is not None or "once" in call.record
        return begin
    return None


def _is_begin(record: Record) -> bool:
    return "begin" in (record["what"], record.get("was"))


def _place(calls: list[RecordedCall], retries: list[tuple[int, int]]) -> None:
    """Set ``kept`` and ``in_handler``. ``retries`` has the index and the ``kept`` field of each retry."""
    for call in calls:
        call.kept = min((kept for index, kept in retries if index > call.index), default=-1)
    # A workflow exception or a cancellation counts as the failure only if its task issued no normal command afterwards.
    continued: set[tuple[int, str]] = set()
    enclosing = any(
        call.retried and call.record.get("handling") == "-" and call.record["after"] <= call.kept for call in calls
    )
    for call in reversed(calls):
        task = call.attempt, scope_of(call.path)
        if call.record.get("handling") == "-":
            call.in_handler = task not in continued and not enclosing
        elif call.handles is not None and call.handles.retried:
            call.in_handler = True
        elif call.name[0] != "timer":
            continued.add(task)


class StartedIds:
    """Finds the IDs of the tasks and children in the journal of the run ``run``."""

    def __init__(self, run: str, records: Sequence[Record]) -> None:
        self._run = run
        self._first, self._inherited = records[0], inherited_count(records)
        self._reissued = sent_again("reissued", records)[0]

    def of(self, index: int, command: Record) -> str:
        """Return the ID of a command's task or child. A fork starts inherited commands again under its own ID."""
        run, first = self._run, self._first
        if index >= self._inherited:
            if recorded := command.get("task") or command.get("run"):
                return recorded
        elif "run" in command:
            if command["path"] not in self._reissued:
                return command["run"]
            if not (name := command["run"].removeprefix(first["fork"]["of"])).startswith("~"):
                return f"{run}{name}"
        life, generation = first.get("life", ""), first.get("generation", 0)
        return child_id(run, command["path"], life, generation, retry=command.get("retry", 0))

    def of_auctioned_task(self, call: RecordedCall, longest: int) -> str:
        """Return the ID of the task of an auction, whose own ID is at most ``longest``. Each retry opens another."""
        life, generation = self._first.get("life", ""), self._first.get("generation", 0)
        return f"{child_id(self._run, call.path, life, generation, longest, call.attempt)}/work"
