"""Decides from a run's journal alone which steps a retry runs again, and which records it supersedes.

A failure is retried if it led to the run's error, or if the workflow never continued past it. A failure that the
workflow handled keeps its outcome, because a different outcome could repeat the work of a fallback.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from streammesh.errors import RunConflict
from streammesh.runs.engine.journal_records import COMMANDS, RETRY_MARK, is_told

Record = Mapping[str, Any]

#: The scopes of asyncio tasks. Sections and update handlers have names instead.
_TASK_SCOPE = re.compile(r"[c\d.]*")


@dataclass(frozen=True, slots=True)
class RetryPlan:
    """The changes that a retry makes to one journal."""

    #: The paths of the failed steps that run again.
    steps: list[str]
    #: The indexes of the records to supersede, in ascending order.
    superseded: list[int]
    #: The index, number and time of the notification from which the workflow continues anew.
    index: int
    number: int
    at: str
    #: The indexes of the calls and children that have failed or have no outcome.
    unfinished: list[int]


class _Journal:
    """The records that a replay uses, by index."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.records = records
        told = [index for index, record in enumerate(records) if is_told(record) and record["what"] != "end"]
        self.number = {index: number for number, index in enumerate(told, 1)}
        self.commands = {
            index: record
            for index, record in enumerate(records)
            if record["what"] in COMMANDS and record["path"] != RETRY_MARK
        }
        self.work = {record["path"]: record for record in self.commands.values() if record["what"] != "patched"}
        self.outcomes = {path: index for index in told if (path := self.path(index)) in self.work}
        #: By scope: the notification count at its last command.
        self._last: dict[str, int] = {}
        for path, record in self.work.items():
            self._last[_scope(path)] = max(self._last.get(_scope(path), -1), record["after"])
        self._last_phase = self._find_last_phase()

    def path(self, index: int) -> str:
        record = self.records[index]
        return str(record.get("of") or record.get("path", ""))

    def _find_last_phase(self) -> int:
        """Return the last notification count at which all earlier steps had ended and a new task started one."""
        phase = busy_until = 0
        scopes = set[str]()
        for record in sorted(self.work.values(), key=itemgetter("after")):
            if record.get("wait") != "timeout":
                if busy_until <= record["after"] and _scope(record["path"]) not in scopes:
                    phase = record["after"]
                scopes.add(_scope(record["path"]))
                ended = self.number.get(self.outcomes.get(record["path"], -1), len(self.records))
                busy_until = max(busy_until, ended)
        return phase

    def is_failure(self, index: int) -> bool:
        record, command = self.records[index], self.work[self.path(index)]
        if record["what"] == "fired":
            return command["what"] == "ask" or command.get("wait") == "timeout"
        return "error" in record

    def is_handled(self, index: int, *, by_parents: bool) -> bool:
        """Return whether the workflow continued past a failure: in its task, or also in the tasks above it."""
        scope, number = _scope(self.path(index)), self.number[index]
        if "update " in scope:
            return True  # An update handler reports its failure to its caller.
        # Concurrent tasks share a section, so a later command in it may belong to a sibling.
        if self._last.get(scope, -1) >= number and (by_parents or _TASK_SCOPE.fullmatch(scope)):
            return True
        while by_parents and scope:
            scope = scope.rpartition(".")[0]
            if self._last.get(scope, -1) >= number:
                return True
        return by_parents and self._last_phase >= number


def _scope(path: str) -> str:
    return path.rpartition(":")[0]


def plan_retry(id: str, records: Sequence[Record], ending: Record | None) -> RetryPlan:
    """Plan the retry of a failed run, or of a cancelled child. Raises RunConflict if a retry would be unsafe.

    ``ending`` is the ``ending`` field of the run's record. Agents of earlier releases do not write it.
    """
    journal, end = _Journal(records), records[-1]
    inherited = records[0].get("fork", {}).get("records", 0)
    failures = sorted(index for index in journal.outcomes.values() if index >= inherited and journal.is_failure(index))
    cancels = [
        index
        for index in journal.number
        if records[index]["what"] == "cancel" and (end["state"] == "cancelled" or records[index]["by"] == "its parent")
    ]
    causes = _causes(journal, failures, end, ending)
    # After the first cause, the tasks above a failure are cleaning up. They do not handle it.
    first = min([*causes, *cancels], default=len(records))
    retried = [
        index for index in failures if index in causes or not journal.is_handled(index, by_parents=index < first)
    ]
    cuts = [index for index in retried if records[index].get("error") != "cancelled by its run"] + cancels
    # Without a failed step, the workflow's own code failed after its last notification.
    cut = min(cuts) if cuts else max(journal.number, default=0)
    number, retried = journal.number.get(cut, 0), [index for index in retried if index >= cut]
    later = {index for index, record in journal.commands.items() if record["after"] >= number}
    later_paths = {journal.path(index) for index in later}
    steps = {journal.path(index): index for index in retried}
    _check_compensations(id, journal, ending, later_paths if cuts else None)
    _check_repeatable(id, journal, steps)
    outcomes = {index for path, index in journal.outcomes.items() if path in later_paths}
    unfinished = [
        index
        for index, record in journal.commands.items()
        if record["what"] in ("call", "child") and (record["path"] in steps or record["path"] not in journal.outcomes)
    ]
    superseded = sorted({*later, *outcomes, *retried, *cancels, len(records) - 1})
    return RetryPlan(list(steps), superseded, cut, number, records[cut].get("at", ""), unfinished)


def _causes(journal: _Journal, failures: list[int], end: Record, ending: Record | None) -> set[int]:
    """Return the failures that led to the run's error."""
    records, error = journal.records, end.get("error", "")
    if error.startswith("TimeoutError"):
        return set([index for index in failures if records[index]["what"] == "fired"][-1:])
    if ending is not None:
        paths = set(ending["steps"])
        return {index for index in failures if journal.path(index) in paths}
    return set([index for index in failures if (text := records[index].get("error")) and error.endswith(text)][-1:])


def _check_compensations(id: str, journal: _Journal, ending: Record | None, later: set[str] | None) -> None:
    """Raise RunConflict if compensations have run. ``later`` are the commands after the failed step, if any."""
    if ending is not None:
        problem = "its compensations have already run" if ending["compensated"] else ""
    elif journal.records[-1].get("error") == "terminated with its parent":
        problem = ""
    else:
        # Compensations always run in a separate task, and the run waits for their outcomes.
        possible = any(_scope(path) and (later is None or path in later) for path in journal.outcomes)
        problem = "an earlier release ended it and did not record whether compensations ran" if possible else ""
    if problem:
        raise _refusal(id, problem, next(iter(journal.work), "PATH"))


def _check_repeatable(id: str, journal: _Journal, steps: Mapping[str, int]) -> None:
    """Raise RunConflict if a step would run again although it may have had its one permitted effect."""
    for path, record in journal.work.items():
        if record["what"] == "begin" or (path in steps and "doubt" in record):
            raise _refusal(id, f"the outcome of its at-most-once step {path} is unknown", path)
        if path in steps and (record["what"], record["name"]) == ("step", "redis"):
            raise _refusal(id, f"the writes of its step {path} may have been partly applied", path)


def _refusal(id: str, problem: str, path: str) -> RunConflict:
    return RunConflict(f"run {id} cannot be retried: {problem}; start a fork: streammesh run fork {id} --from {path}")
