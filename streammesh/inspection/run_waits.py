"""The waits of a run, in words, and in the order in which people look for them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.lenient_replies import legible, number
from streammesh.wire.times import duration

#: Kinds of waits, first those that want somebody to act.
_KINDS = ("idle", "hold", "ask", "signal", "timer", "call", "vote", "collect", "auction", "child")
#: The most waits that one line names.
_NAMED = 4


@dataclass(frozen=True, slots=True)
class Wait:
    """One wait of a run: a ``kind`` (ask, signal, timer, call, child …) of a ``name``, since (ms); ``due`` of a timer.

    ``to`` is who is meant by a question.
    ``idle``: the run waits for something that can never come; its name is the place, as file and line.
    """

    kind: str
    name: str
    since: float | None
    path: str = ""
    id: str = ""
    due: float | None = None
    to: str = ""

    @property
    def update(self) -> bool:
        """Whether this is no real wait: a function of the workflow that answers updates at any time."""
        return self.kind == "signal" and self.name.startswith("update ")


def in_order(waits: Iterable[Wait]) -> list[Wait]:
    """Real waits by their kind, then the functions that answer updates."""
    return sorted(waits, key=lambda wait: (wait.update, _KINDS.index(wait.kind) if wait.kind in _KINDS else 99))


def asked_by_code(head: RunRecord, since: float | None = None) -> list[Wait]:
    """The waits of a parked run that only its code knows: its signals, or the place where nothing can come."""
    if head.state != "parked" or "waits" not in head.fields:
        return []
    said = codec.decode(head.fields["waits"], what="names of signals")
    return [Wait("idle", said, since)] if isinstance(said, str) else [Wait("signal", str(name), since) for name in said]


def signals_of(head: RunRecord) -> list[str]:
    """The names of the signals that a parked run waits for."""
    return [wait.name for wait in asked_by_code(head) if wait.kind == "signal" and not wait.update]


def awaited(head: RunRecord) -> dict[str, str]:
    """The open commands that the run waits for: all but children that were started with ``wait=False``."""
    return {path: target for path, target in head.open.items() if not target.endswith(" detached")}


def waits_of_head(head: RunRecord) -> list[Wait]:
    """The waits of a parked run as its head alone tells them, without its journal: for lists. Raises MeshError for a
    head that somebody has spoiled."""
    if head.state != "parked":
        return []
    with legible(f"run {head.id}"):
        opened = [_opened(head.id, path, target) for path, target in awaited(head).items()]
        return in_order([*asked_by_code(head), *opened])


def _opened(run: str, path: str, target: str) -> Wait:
    """The open command at ``path``; ``target`` is its kind, and the thing that it started."""
    kind, _, rest = target.partition(" ")
    name, id = path.rpartition(":")[2].rpartition(".")[0], rest.partition(" ")[0]
    match kind:
        case "timer":
            return Wait(kind, "sleep", None, path, due=number(id) or None)
        case "ask":
            due, _, body = rest.split(" ", 2)
            said = codec.decode(body, what="question")
            text = said["question"].strip().partition("\n")[0]
            return Wait(kind, text, None, path, f"{run}/{path}", number(due) or None, said["to"])
        case "task":
            return Wait("call", name, None, path, id)
        case "operator":
            return Wait("hold", name, None, path)
        case _:
            return Wait(kind, name, None, path, id)


def waited(wait: Wait, now: float) -> str:
    """One wait in words."""
    since = f" since {duration(max(0.0, now - wait.since) / 1000)}" if wait.since is not None else ""
    match wait.kind:
        case "signal":
            return f"{'' if wait.update else 'signal '}{wait.name}{since}"
        case "timer":
            left = ((wait.due or now) - now) / 1000
            when = f"in {duration(left)}" if left > 0 else f"due {duration(-left)} ago"
            return f"its timer {wait.path} ({when})"
        case "child":
            return f"child {wait.name} (run {wait.id}){since}"
        case "ask":
            return (
                f"an answer{f' of {wait.to}' if wait.to else ''}{since}: {wait.name} (streammesh inbox show {wait.id})"
            )
        case "vote" | "collect" | "auction":
            return f"{wait.kind} {wait.name} ({wait.id}){since}"
        case _:
            return f"{wait.name} at {wait.path}{since}"


def in_words(parts: Sequence[str]) -> str:
    """The first waits in one line, and how many more there are."""
    more = len(parts) - _NAMED
    return "; ".join(parts[:_NAMED]) + (f"; and {more} more" if more > 0 else "")
