"""Chooses where the fork of a failed run starts, and lists the work that a fork would repeat."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from streammesh.runs.engine.earlier_calls import RecordedCall, read_calls
from streammesh.runs.engine.failure_causes import Ending
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.run_fork import taken_over
from streammesh.runs.record import RunRecord
from streammesh.runs.retry.failures import JournalIndex, failures_to_retry
from streammesh.runs.retry.plan import may_have_compensated
from streammesh.serialization import codec
from streammesh.text.commands import command_line

#: The number of paths that a sentence names. `run fork --dry-run` names all.
MAX_LISTED = 10
#: A value of `Run.uuid`, with or without hyphens.
_UUID = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab]")


@dataclass(slots=True)
class ForkPreview:
    """The effects of a fork of the run ``id`` from the step ``path``. The lists hold journal paths."""

    id: str
    path: str
    #: The steps that keep their results, and those among them that are in a compensated block.
    kept: list[str] = field(default_factory=list)
    kept_undone: list[str] = field(default_factory=list)
    #: The steps that run again, by their outcome: succeeded, succeeded in a compensated block, unknown, or without
    #: an effect. ``children`` are the children that did not succeed.
    repeated: list[str] = field(default_factory=list)
    undone: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    rejected: list[str] = field(default_factory=list)
    children: list[str] = field(default_factory=list)
    #: The steps that run again and may get a value of `Run.uuid` that the run has used.
    same_uuid: list[str] = field(default_factory=list)
    #: The compensations that the run has started, and whether any has failed.
    compensations: list[str] = field(default_factory=list)
    compensation_failed: bool = False
    #: Whether the run may have compensated steps that it did not record.
    compensations_unknown: bool = False
    #: The names of the signals that the fork does not get.
    signals: list[str] = field(default_factory=list)
    #: The run's latest fork, and whether the run itself can still continue.
    forked_to: str = ""
    is_open: bool = False

    @property
    def command(self) -> str:
        return command_line("run fork", self.id, options=["--from", self.path])

    def sentences(self, limit: int | None = MAX_LISTED) -> list[str]:
        """Describe the fork, dangers first, with at most ``limit`` paths in a sentence."""
        undone = "The fork keeps the results of these steps, although a compensation may have undone them"
        unknown = "These steps may have taken effect, and run again with new idempotency keys, so check them first"
        uuid = "These steps may get the same run.uuid() as before, even if a compensation has cancelled that ID"
        lists = {
            "The run has been forked before, and another fork repeats that work": [self.forked_to]
            * bool(self.forked_to),
            undone: self.kept_undone,
            "These steps succeeded and may not have been undone, but take effect again": self.repeated,
            unknown: self.unknown,
            "These children start again, and repeat their successful steps": self.children,
            uuid: self.same_uuid,
            "These steps of a compensated block run again, whether or not they had a compensation": self.undone,
            "These steps were rejected or not answered, and run again": self.rejected,
            f"These compensations ran{', and at least one failed' * self.compensation_failed}": self.compensations,
            "These steps keep their results, so start earlier if a compensation undid one of them": (
                self.kept[::-1] if self.compensations else []
            ),
            "The fork does not get these signals": self.signals,
        }
        sentences = [f"{text}: {_listed(paths, limit)}." for text, paths in lists.items() if paths]
        if self.compensations_unknown:
            sentences.insert(0, "The run has not recorded which steps, if any, a saga has undone.")
        if self.is_open:
            sentences.insert(0, "The run is still open, and continues alongside the fork unless you terminate it.")
        return sentences


def _listed(paths: Sequence[str], limit: int | None) -> str:
    more = len(paths) - len(paths[:limit])
    return ", ".join(paths[:limit]) + (f" and {more} more (see --dry-run)" if more else "")


def ending_of(head: RunRecord) -> Ending | None:
    """Return what the agent recorded when the run failed or was cancelled. Releases before 0.4 recorded nothing."""
    return codec.decode(head.fields["ending"]) if "ending" in head.fields else None


def fork_start(head: RunRecord, records: Sequence[Record], latest: str = "") -> str:
    """Return the step from which to fork a run, but none after ``latest``. Return '' if the run has no steps.

    That is the first failed step, or else the last step. A fork never starts inside a compensated block, because it
    would keep results that were undone.
    """
    journal, ending = JournalIndex(records), ending_of(head)
    order = [record["path"] for record in sorted(journal.work.values(), key=itemgetter("after"))]
    if not order or _has_unrecorded_blocks(head, journal):
        return next(iter(order), "")
    place = {path: number for number, path in enumerate(order)}
    cancels = [index for index in journal.number if records[index]["what"] == "cancel"]
    cancels = cancels if head.state == "cancelled" else []
    failed = [journal.path(index) for index in failures_to_retry(journal, ending, cancels)]
    # A fork from the cleanup would inherit the cancellation.
    before = [path for path in order if not cancels or journal.work[path]["after"] < journal.number[cancels[0]]]
    start = min(place[path] for path in (*failed, latest, (before or order)[-1]) if path in place)
    spans = []
    for block in (ending or {}).get("blocks", ()):
        steps = [place[path] for path in block["steps"] if path in place]
        if both := steps + [place[path] for path in block["compensations"] if path in place]:
            spans.append((max(both), min(steps, default=max(0, min(both) - 1))))
    # Concurrent blocks overlap, so leaving one may lead into another.
    for last, first in sorted(spans, reverse=True):
        if first < start <= last:
            start = first
    return order[start]


def _has_unrecorded_blocks(head: RunRecord, journal: JournalIndex) -> bool:
    if (ending := ending_of(head)) is not None:
        return ending["compensated"] and "blocks" not in ending
    return may_have_compensated(journal, None)


def preview_fork(head: RunRecord, records: Sequence[Record], path: str) -> ForkPreview:
    """Return what a fork from ``path`` would do. Raises StepNotFound."""
    inherited, ending = set(taken_over(records, path)[0]), ending_of(head) or {}
    fork, journal = ForkPreview(head.id, path, forked_to=head.fields.get("forked_to", "")), JournalIndex(records)
    fork.is_open, fork.compensations_unknown = not head.state.final, _has_unrecorded_blocks(head, journal)
    blocks = ending.get("blocks", ())
    fork.compensation_failed = any(block["failed"] for block in blocks)
    compensations = {path for block in blocks for path in block["compensations"]}
    undone = {path for block in blocks for path in block["steps"]}
    undone -= {*ending.get("standing", ()), *(path for block in blocks if block["failed"] for path in block["steps"])}
    kept = {record["path"] for index, record in journal.commands.items() if index in inherited}
    # If a fork inherits a block together with its compensations, the workflow has handled that failure.
    halved = {path for block in blocks if not kept.issuperset(block["compensations"]) for path in block["steps"]}
    settled = {path for block in blocks for path in block["steps"]} - halved
    again: list[Record] = []
    for call in read_calls(records):
        is_live = call.record["what"] != "superseded"
        if call.name[0] in ("timer", "hold") or not (is_live or call.is_available):
            continue
        if is_live and call.path in compensations:
            fork.compensations.append(call.path)
        elif is_live and _is_inherited(call, journal, inherited):
            if call.succeeded and call.path not in settled:
                (fork.kept_undone if call.path in halved else fork.kept).append(call.path)
        else:
            _list_for(fork, call, is_live and call.path in undone).append(call.path)
            again += [call.record] if call.name[0] != "ask" else []
    interrupted = [step for step in ending.get("interrupted", ()) if step["path"] not in journal.work]
    fork.unknown += [step["path"] for step in interrupted]
    fork.same_uuid = _may_get_uuid([*again, *interrupted], ending.get("uuid"))
    signals = (record for index, record in enumerate(records) if record["what"] == "signal" and index not in inherited)
    fork.signals = [*dict.fromkeys(signal["name"] for signal in signals)]
    return fork


def _is_inherited(call: RecordedCall, journal: JournalIndex, inherited: set[int]) -> bool:
    """Return whether a fork has the call's outcome. It sends an inherited command without an outcome again."""
    if call.record.get("detached") == "abandon":
        return call.index in inherited
    return journal.outcomes.get(call.path) in inherited


def _list_for(fork: ForkPreview, call: RecordedCall, is_undone: bool) -> list[str]:
    """Return the list for a call that runs again."""
    outcome = call.outcome or {}
    if call.name[0] == "ask":
        return fork.repeated if call.succeeded else fork.rejected
    if call.succeeded:
        return fork.undone if is_undone else fork.repeated
    if call.name[0] == "child":
        return fork.children
    # Only a `Reject` says that the work was not done, and only of its own attempt.
    rejected = outcome.get("state") == "failed" if call.name[0] == "call" else "rejected" in outcome
    return fork.rejected if rejected and outcome.get("attempts", 1) == 1 else fork.unknown


def _may_get_uuid(commands: Sequence[Record], has_drawn: bool | None) -> list[str]:
    """Return the paths of the commands that may get a UUID. ``has_drawn`` is None if the run did not record that."""
    if has_drawn is False:
        return []
    shown = [one["path"] for one in commands if "payload" in one and _UUID.search(str(one["payload"]))]
    hidden = [one["path"] for one in commands if "payload" not in one]
    # The workflow may have shortened or converted the value.
    return [*shown, *hidden] if shown or not has_drawn else [one["path"] for one in commands]
