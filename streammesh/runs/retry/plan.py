"""Decides from a run's journal alone which records a retry supersedes, and whether the retry is safe.

After a retry, the side effects must be those of a run that never failed, plus the failed attempts and the error
handlers that ran. If the journal cannot prove that, the retry is rejected.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter

from streammesh.runs.engine.call_digest import is_provable
from streammesh.runs.engine.earlier_calls import scope_of
from streammesh.runs.engine.failure_causes import Ending
from streammesh.runs.engine.journal_records import KINDS, Record, sent_again
from streammesh.runs.retry.failures import JournalIndex, failures_to_retry

#: The errors of the tasks and children that the run itself has stopped.
_STOPPED = (
    "cancelled by its run",
    "cancelled by its parent",
    "cancelled by its parent before it began",
    "terminated with its parent",
)


@dataclass(slots=True, eq=False)
class UnsafeRetry(Exception):
    """The run ``id`` cannot be retried. A fork must repeat the step at ``path``, if there is one."""

    id: str
    problem: str
    path: str = ""
    #: The parent and the path at which the run is awaited, if a result from an operator would allow the retry.
    awaited_at: tuple[str, str] | None = None


@dataclass(frozen=True, slots=True)
class RetryPlan:
    """The changes that a retry makes to one journal."""

    #: By path: the outcomes of the steps that run again.
    steps: dict[str, Record]
    #: The indexes of the records to supersede.
    superseded: set[int]
    #: The index, number and time of the notification from which the workflow continues anew.
    index: int
    number: int
    at: str
    #: How many leading notifications stay as they are.
    kept: int
    #: The indexes of the calls, auctions and children that run again or have no outcome.
    unfinished: list[int]
    #: The local steps that were issued and left no record (see `step_identity`).
    interrupted: list[Record]


def plan_retry(id: str, records: Sequence[Record], ending: Ending | None) -> RetryPlan:
    """Plan the retry of a failed run, or of a cancelled child. Raises UnsafeRetry.

    ``ending`` is the ``ending`` field of the run's record. Agents of earlier releases do not write it.
    """
    journal, end = JournalIndex(records), records[-1]
    cancels = [
        index
        for index in journal.number
        if records[index]["what"] == "cancel" and (end["state"] == "cancelled" or records[index]["by"] == "its parent")
    ]
    retried = failures_to_retry(journal, ending, cancels)
    cuts = [index for index in retried if records[index].get("error") not in _STOPPED] + cancels
    cut = min(cuts) if cuts else _before_own_error(journal)
    number = journal.number.get(cut, 0)
    steps = {journal.path(index): index for index in retried if index >= cut}
    later = {index for index, record in journal.commands.items() if record["after"] >= number}
    later_paths = {journal.path(index) for index in later}
    _check_compensations(id, journal, ending, later_paths if cuts else None)
    _check_repeatable(id, journal, steps)
    _check_later_steps(id, journal, later_paths - steps.keys(), steps)
    unanswered = _unanswered(journal)
    reissued = {index for index in unanswered if KINDS[records[index]["what"]].is_reissued}
    reissued |= {index for index, record in journal.commands.items() if record["path"] in steps}
    # A fix may move a timeout together with its step.
    counts = {records[index]["after"] for index in reissued}
    reissued |= {
        index for index in unanswered if records[index].get("wait") == "timeout" and records[index]["after"] in counts
    }
    outcomes = {index for path, index in journal.outcomes.items() if path in later_paths}
    unfinished = [
        index
        for index, record in journal.commands.items()
        if KINDS[record["what"]].outlives_wait and (record["path"] in steps or index in unanswered)
    ]
    return RetryPlan(
        {path: records[index] for path, index in steps.items()},
        {*later, *outcomes, *reissued, *steps.values(), *cancels, len(records) - 1},
        cut,
        number,
        records[cut].get("at", ""),
        number - 1 if cuts else number,
        unfinished,
        [step for step in (ending or {}).get("interrupted", ()) if step["path"] not in journal.work],
    )


def _before_own_error(journal: JournalIndex) -> int:
    """Return the index of the last notification before the workflow's own code raised its error, or 0."""
    number = len(journal.number)
    commands = [record for path, record in journal.work.items() if not scope_of(path) and record["what"] != "timer"]
    for record in sorted(commands, key=itemgetter("after"), reverse=True):
        if record.get("handling") != "-":
            break
        number = record["after"]
    return next((index for index, count in journal.number.items() if count == number), 0)


def _unanswered(journal: JournalIndex) -> set[int]:
    """Return the indexes of the commands that this run has sent, and that have no outcome."""
    reissued, _ = sent_again("reissued", journal.records)
    return {
        index
        for index, record in journal.commands.items()
        if record["what"] != "patched" and record["path"] not in journal.outcomes and "unsent" not in record
        if index >= journal.inherited or record["path"] in reissued
    }


def _check_compensations(id: str, journal: JournalIndex, ending: Ending | None, later: set[str] | None) -> None:
    """Raise UnsafeRetry if compensations have run. ``later`` are the commands after the failed step, if any."""
    if ending is not None:
        problem = "its compensations have already run" if ending["compensated"] else ""
    else:
        possible = may_have_compensated(journal, later)
        problem = "an earlier streammesh release did not record whether compensations ran" if possible else ""
    if problem:
        raise UnsafeRetry(id, problem)


def may_have_compensated(journal: JournalIndex, later: set[str] | None) -> bool:
    """Return whether compensations may have run, in a run without an `Ending`."""
    if journal.records[-1].get("error") == "terminated with its parent":
        return False
    # Compensations always run in a separate task, and the run waits for their outcomes.
    return any(scope_of(path) and (later is None or path in later) for path in journal.outcomes)


def _check_repeatable(id: str, journal: JournalIndex, steps: Mapping[str, int]) -> None:
    """Raise UnsafeRetry if a step would run again although it may have had its one permitted effect."""
    once = {record["path"] for record in journal.commands.values() if record["what"] == "begin" or "once" in record}
    for path, record in journal.work.items():
        if record["what"] == "begin" or (path in steps and "doubt" in record):
            raise UnsafeRetry(
                id,
                f"the outcome of its at-most-once step {path} is unknown, so a retry could run that step twice",
                path,
            )
        if path in steps and path in once and "result" in record:
            raise UnsafeRetry(
                id, f"its at-most-once step {path} has already succeeded, and a retry would run that step again", path
            )
        if path in steps and (record["what"], record["name"]) == ("step", "redis"):
            raise UnsafeRetry(
                id,
                f"its run.redis(…) step {path} may have applied some of its writes, and a retry would repeat them",
                path,
            )


def _check_later_steps(id: str, journal: JournalIndex, paths: set[str], retried: Mapping[str, int]) -> None:
    """Raise UnsafeRetry unless the retry can recognize the steps at ``paths``, which were issued after the failure."""
    timeout = None
    for path, index in journal.outcomes.items():
        command, outcome = journal.work[path], journal.records[index]
        if path not in paths:
            continue
        if command.get("wait") == "timeout":
            timeout = timeout or (path, journal.number[index])
        if "result" not in outcome:
            continue
        if timeout and command["after"] >= timeout[1] and scope_of(path).startswith(scope_of(timeout[0])):
            problem = (
                f"after the failure, the workflow handled the timeout {timeout[0]} and then ran {path}. "
                f"In a retry, the work that timed out could succeed, so both that work and {path} would take effect"
            )
            raise UnsafeRetry(id, problem)
        # An error handler of the failure may run again.
        in_handler = command.get("handling") == "-" or command.get("handling") in retried
        if is_provable(command) or (in_handler and "once" not in command):
            continue
        reason = (
            "it either has an argument that cannot be compared, such as a client object, or is a library step "
            "without a retry_key"
            if "args" in command
            else "an earlier release of streammesh did not record its arguments in full"
        )
        problem = (
            f"its step {path} succeeded after the failure and must not run twice. A retry could not recognize that "
            f"step, because {reason}"
        )
        raise UnsafeRetry(id, problem)
