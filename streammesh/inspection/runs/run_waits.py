"""Describes and orders the things that a run waits for."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from streammesh.errors import MeshError
from streammesh.inspection.runs.run_limit_explain import bucket_in_words
from streammesh.runs.engine.journal_records import AWAITED, KINDS
from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.lenient_replies import legible, number, whole
from streammesh.text.commands import command_line
from streammesh.wire.times import duration

#: Display order. The first two waits have no journal record.
_RANKS: dict[str, int] = {"idle": 0, "signal": 3} | {kind: KINDS[kind].wait_rank or 0 for kind in AWAITED}
_LABELS: dict[str, str] = {kind: traits.label for kind, traits in KINDS.items()}
#: How many waits one line lists.
_MAX_LISTED = 4


@dataclass(frozen=True, slots=True)
class Wait:
    """Something that a run waits for, such as a question, signal, timer, task or child run.

    `since` and `due` are Unix times in ms. `to` is the assignee of a question. The kind `idle` means that the run waits
    for something that can never happen, and `name` is then the file and line.
    """

    kind: str
    name: str
    since: float | None
    path: str = ""
    id: str = ""
    due: float | None = None
    to: str = ""

    @property
    def label(self) -> str:
        """The console's word for the kind."""
        return _LABELS.get(self.kind) or self.kind

    @property
    def update(self) -> bool:
        """Whether this is an update handler, which is always available and does not block the run."""
        return self.kind == "signal" and self.name.startswith("update ")


def in_order(waits: Iterable[Wait]) -> list[Wait]:
    """Sort waits by kind, with update handlers last."""
    return sorted(waits, key=lambda wait: (wait.update, _RANKS.get(wait.kind, 99)))


def asked_by_code(head: RunRecord, since: float | None = None) -> list[Wait]:
    """Return the waits that have no journal entry: a limit, expected signals, or the line where the run is idle."""
    if head.state == "parked" and "waits_for" in head.fields:
        return [Wait("limit", head.fields["waits_for"], since)]
    if head.state != "parked" or "waits" not in head.fields:
        return []
    waits = codec.decode(head.fields["waits"], what="names of signals")
    return (
        [Wait("idle", waits, since)] if isinstance(waits, str) else [Wait("signal", str(name), since) for name in waits]
    )


def signals_of(head: RunRecord) -> list[str]:
    """Return the names of the signals that a parked run waits for."""
    return [wait.name for wait in asked_by_code(head) if wait.kind == "signal" and not wait.update]


def awaited(head: RunRecord) -> dict[str, str]:
    """Return the run's open commands, except child runs started with `wait=False`."""
    return {path: target for path, target in head.open.items() if not target.endswith(" detached")}


def waits_of_head(head: RunRecord) -> list[Wait]:
    """Return a parked run's waits without reading its journal. Raises `MeshError` if the record is corrupt."""
    if head.state != "parked":
        return []
    with legible(f"run {head.id}"):
        opened = [_command_wait(head.id, path, target) for path, target in awaited(head).items()]
        return in_order([*asked_by_code(head), *opened])


def _command_wait(run: str, path: str, target: str) -> Wait:
    """Parse the open command at `path`. `target` holds the command's kind, followed by what it started."""
    kind, _, rest = target.partition(" ")
    name, id = path.rpartition(":")[2].rpartition(".")[0], rest.partition(" ")[0]
    match kind:
        case "timer":
            return Wait(kind, "sleep", None, path, due=number(id) or None)
        case "ask":
            due, _, body = rest.split(" ", 2)
            question = codec.decode(body, what="question")
            text = question["question"].strip().partition("\n")[0]
            return Wait(kind, text, None, path, f"{run}/{path}", number(due) or None, question["to"])
        case "task":
            return Wait("call", name, None, path, id)
        case "operator":
            return Wait("hold", name, None, path)
        case _:
            return Wait(kind, name, None, path, id)


def waited(wait: Wait, now: float) -> str:
    """Describe a wait as the object of "waits for"."""
    since = f" (for {duration(max(0.0, now - wait.since) / 1000)})" if wait.since is not None else ""
    match wait.kind:
        case "signal":
            return f"{'' if wait.update else 'signal '}{wait.name}{since}"
        case "limit":
            return f"{bucket_in_words(wait.name)}{since}"
        case "timer":
            left = ((wait.due or now) - now) / 1000
            when = f"in {duration(left)}" if left > 0 else f"due {duration(-left)} ago"
            return f"timer {wait.path} ({when})"
        case "child":
            return f"child {wait.name} (run {wait.id}){since}"
        case "ask":
            assignee = f" from {wait.to}" if wait.to else ""
            return f"an answer{assignee}{since}: {wait.name} ({command_line('inbox show', wait.id)})"
        case "vote" | "collect" | "auction":
            return f"{wait.kind} {wait.name} ({wait.id}){since}"
        case _:
            return f"{wait.name} at {wait.path}{since}"


def in_words(parts: Sequence[str], unlisted: int = 0) -> str:
    """Join the first few descriptions, and count the rest together with the `unlisted` ones."""
    more = len(parts[_MAX_LISTED:]) + unlisted
    return "; ".join(parts[:_MAX_LISTED]) + (f"; and {more} more" if more else "")


def waits_summary(head: RunRecord, now: float, lead: str = "") -> str:
    """Summarize in one line of a list what a parked run waits for. `lead` precedes the list of waits."""
    try:
        waits = waits_of_head(head)
    except MeshError:
        # One corrupt record must not prevent listing the others.
        return "its waits cannot be read"
    if waits and waits[0].kind == "idle":
        return f"nothing can wake it [{waits[0].name}]"
    parts, unlisted = [waited(wait, now) for wait in waits], head.fields.get("unlisted")
    if unlisted == "?":
        return f"{lead}{in_words(parts)}; possibly more" if parts else "see the run for what it waits for"
    return lead + in_words(parts, whole(unlisted)) if parts else ""
