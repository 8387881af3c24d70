"""Decides which of a journal's failures a retry runs again.

A failure is retried if it led to the run's error, or if the workflow never continued past it. A failure that the
workflow handled keeps its outcome, because a different outcome could repeat the work of a fallback.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from operator import itemgetter

from streammesh.runs.engine.earlier_calls import is_task, parents_of, scope_of
from streammesh.runs.engine.failure_causes import Ending
from streammesh.runs.engine.journal_records import COMMANDS, FENCES, Record, inherited_count, is_told


class JournalIndex:
    """The records that a replay uses, by index."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.records = records
        #: The number of records that a fork has copied.
        self.inherited = inherited_count(records)
        told = [index for index, record in enumerate(records) if is_told(record) and record["what"] != "end"]
        self.number = {index: number for number, index in enumerate(told, 1)}
        self.commands = {
            index: record
            for index, record in enumerate(records)
            if record["what"] in COMMANDS and record["path"] not in FENCES
        }
        self.work = {record["path"]: record for record in self.commands.values() if record["what"] != "patched"}
        self.outcomes = {path: index for index in told if (path := self.path(index)) in self.work}

    def path(self, index: int) -> str:
        record = self.records[index]
        return record.get("of") or record.get("path", "")

    def is_failure(self, index: int) -> bool:
        record, command = self.records[index], self.work[self.path(index)]
        if record["what"] == "fired":
            return command["what"] == "ask" or command.get("wait") == "timeout"
        if command["what"] in ("vote", "collect") and isinstance(result := record.get("result"), dict):
            # Must match `lacks_ballots` in lua/lib/votes.lua.
            late = result.get("silent") and result.get("reason") != "impossible"
            missing = late or result.get("invalid") or result.get("dead")
            return result.get("outcome") in (("no_quorum", "tie", "no_majority") if missing else ("no_quorum",))
        return "error" in record and "detached" not in command


def failures_to_retry(journal: JournalIndex, ending: Ending | None, cancels: Sequence[int]) -> list[int]:
    """Return the indexes of the outcomes to discard. ``cancels`` are the cancellations that the retry takes back."""
    own = sorted(index for index in journal.outcomes.values() if index >= journal.inherited)
    failures = [index for index in own if journal.is_failure(index)]
    causes = _causes(journal, failures, ending)
    blamed = set(ending.get("blamed", ())) if ending else ()
    causes |= {index for index in own if journal.path(index) in blamed and "result" in journal.records[index]}
    progress = _Progress(journal, causes, cancels, ending or {})
    return sorted(causes | {index for index in failures if index not in causes and not progress.is_handled(index)})


def _causes(journal: JournalIndex, failures: list[int], ending: Ending | None) -> set[int]:
    """Return the failures that led to the run's error."""
    records, error = journal.records, journal.records[-1].get("error", "")
    if error.startswith("TimeoutError") and "blamed" not in (ending or ()):
        return set([index for index in failures if records[index]["what"] == "fired"][-1:])
    if ending is not None:
        paths = set(ending["steps"])
        return {index for index in failures if journal.path(index) in paths}
    return set([index for index in failures if (text := records[index].get("error")) and error.endswith(text)][-1:])


class _Progress:
    """Shows how far each task of a workflow got after a failure."""

    def __init__(self, journal: JournalIndex, causes: set[int], cancels: Sequence[int], ending: Ending) -> None:
        self._journal = journal
        self._first_cause = min([*causes, *cancels], default=len(journal.records))
        self._cause_numbers = sorted(journal.number[index] for index in (*causes, *cancels))
        # `gather` raises one failure and drops the others. An unfinished handler that follows the same step and error
        # as a cause would have raised too.
        like_causes = {self._likeness(index) for index in causes}
        self._raised = {*ending.get("raised", ())} | {
            path
            for path in ending.get("handling", ())
            if path in journal.outcomes and self._likeness(journal.outcomes[path]) in like_causes
        }
        cleanup = {"-", *map(journal.path, causes), *self._raised}
        commands = sorted(journal.work.values(), key=itemgetter("after"))
        self._fallbacks = {command.get("handling") for command in commands} - cleanup
        #: By scope: the notification counts at its commands, and at those that were no cleanup.
        self._all: dict[str, list[int]] = defaultdict(list)
        self._regular: dict[str, list[int]] = defaultdict(list)
        #: The notification count at the last command with a scope, name and digest.
        self._last_attempt: dict[tuple[str, str, str], int] = {}
        for command in commands:
            scope = scope_of(command["path"])
            self._all[scope].append(command["after"])
            if command.get("handling") not in cleanup:
                self._regular[scope].append(command["after"])
            if "args" in command:
                self._last_attempt[scope, command["name"], command["args"]] = command["after"]
        self._last_phase = self._find_last_phase(commands)

    def _likeness(self, index: int) -> tuple[str, str]:
        """Return a failure's path within its task, and its exception type."""
        error = self._journal.records[index].get("error", "")
        return self._journal.path(index).rpartition(":")[2], error.partition(":")[0]

    def _find_last_phase(self, commands: list[Record]) -> int:
        """Return the last notification count at which all earlier steps had ended and a new task started one."""
        journal = self._journal
        phase = busy_until = 0
        scopes = set[str]()
        for record in commands:
            if record.get("wait") != "timeout":
                if busy_until <= record["after"] and scope_of(record["path"]) not in scopes:
                    phase = record["after"]
                scopes.add(scope_of(record["path"]))
                ended = journal.number.get(journal.outcomes.get(record["path"], -1), len(journal.records))
                busy_until = max(busy_until, ended)
        return phase

    def is_handled(self, index: int) -> bool:
        """Return whether the workflow continued past the failure at ``index``."""
        path, number = self._journal.path(index), self._journal.number[index]
        command, scope, raised = self._journal.work[path], scope_of(path), path in self._raised
        if "update " in scope:
            return True  # An update handler reports its failure to its caller.
        if path in self._fallbacks:
            return True
        if self._last_attempt.get((scope, command["name"], command.get("args", "")), -1) >= number and not raised:
            return True
        # Concurrent tasks share a section, so a later command in it may belong to a sibling.
        if is_task(scope) and _next((self._regular if raised else self._all)[scope], number) is not None:
            return True
        if index < self._first_cause and not raised:
            later = (_next(self._all[other], number) for other in (scope, *parents_of(scope)))
            return self._last_phase >= number or any(count is not None for count in later)
        if "args" not in command:
            return False  # Earlier releases did not record whether a later command was cleanup.
        continued = [count for other in parents_of(scope) if (count := _next(self._regular[other], number)) is not None]
        # If a cause struck while the task was running, its parent continued because of that cause.
        started, causes = self._all[scope][0] if is_task(scope) else command["after"], self._cause_numbers
        return bool(continued) and bisect_right(causes, started) == bisect_right(causes, min(continued))


def _next(counts: list[int], number: int) -> int | None:
    """Return the first of the ascending ``counts`` that is not below ``number``."""
    place = bisect_left(counts, number)
    return counts[place] if place < len(counts) else None
