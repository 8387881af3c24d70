"""The parts in which a run's new records and effects are committed: each is small enough for one call of the server."""

from __future__ import annotations

from typing import Any

from streammesh.errors import HistoryFull, StepFailed
from streammesh.runs.engine.code_location import raised_at
from streammesh.runs.engine.effects import Effect
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.resting_place import RestingPlace
from streammesh.runs.run_store import Commit
from streammesh.serialization import codec
from streammesh.wire.error_text import traceback_text
from streammesh.wire.text_checks import truncated

#: Bytes of records and effects that are committed together.
PART = 8 * 1024 * 1024
#: The most bytes that one commit may have: signals that a run takes along, chunks and answers cannot be shared out.
HEAVIEST = 64 * 1024 * 1024


def next_part(execution: Execution) -> tuple[list[dict[str, Any]], list[bytes], list[Effect]]:
    """Take new records and effects, in the order of their commands, up to about PART bytes; the rest stays for the next
    commit.

    If an executor is lost between two of them, a replay gives the rest again.
    """
    sizes: dict[str, int] = {}
    for effect in execution.effects:
        sizes[effect.path] = sizes.get(effect.path, 0) + effect.size
    encoded: list[bytes] = []
    weight = 0
    for record in execution.records:
        text = codec.encode_record(record)
        weight += len(text) + sizes.get(record.get("path", ""), 0)
        if encoded and weight > PART:
            break
        encoded.append(text)
    records, execution.records = execution.records[: len(encoded)], execution.records[len(encoded) :]
    effects, execution.effects = [*execution.effects, *execution.signals.news()], []
    if execution.records:
        later = {record.get("path") for record in execution.records}
        execution.effects = [effect for effect in effects if effect.path in later]
        effects = [effect for effect in effects if effect.path not in later]
    return records, encoded, effects


def waits_of(execution: Execution) -> str:
    """The waits of a run that only its code knows, as JSON: names of signals; or, as text, the place where it waits for
    nothing that can come. Or ''."""
    names = execution.signals.wanted()
    if names or execution.pending or execution.timers:
        return codec.encode(names).decode() if names else ""
    return codec.encode(truncated(execution.where()[2:-1])).decode()


def check_weight(commit: Commit) -> None:
    """Raises HistoryFull for a commit that would keep the server from all others for seconds."""
    if commit.weight > HEAVIEST:
        what, cure = (
            (f"goes on as new with {commit.weight} bytes of signals that it has not read", "read them")
            if commit.then == "again"
            else (f"gives out {commit.weight} bytes at once", "wait in between, as by await run.sleep(0.001)")
        )
        raise HistoryFull(f"it {what}, {HEAVIEST} are allowed; {cure}")


def notes_for_head(execution: Execution, then: str, *, alone: bool, suspected: bool) -> list[Effect]:
    """The effects by which a commit tells the head of the run where it has failed, or how far it has come where no
    record says that: it parks, or has effects ``alone``; and that a step goes on that is ``suspected`` of a death."""
    failure = execution.failure
    if then == "failed" and failure is not None:
        inner = (
            f"\nThe step {failure.path} ended so:\n{failure.detail}"
            if type(failure) is StepFailed and failure.detail
            else ""
        )
        return [Effect("detail", "", (raised_at(failure), traceback_text(failure) + inner))]
    notes = [Effect("suspect", "")] if suspected and then == "continue" else []
    # A release may read a signal that this code has left unread, such as one whose name it has misspelt, and go on.
    signals = execution.signals.count() if then == "park" and not any(execution.signals.unread()) else 0
    if signals or (execution.consumed and (then == "park" or (then == "continue" and alone))):
        notes.append(Effect("rested", "", (str(RestingPlace(execution.consumed, signals)),)))
    return notes
