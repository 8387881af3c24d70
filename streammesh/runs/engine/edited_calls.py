"""Decides what happens to a recorded call when the code now makes another call at its path.

An outcome that the run has not used yet belongs only to the call for which it was made. The new call is then made
again if that is harmless, and is refused otherwise. An outcome that the run has used stays, unless the call has moved.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from streammesh.runs.engine.journal_records import Kind, Record, kind_of

#: The name of the mark that records a repeat, and the path of the timer for the rest of a wait. ``{}`` is the path.
AGAIN, REST = "again {}", "{}/rest"

#: A kind, a name, and a digest of what else identifies a call.
_Call = tuple[Kind, str, str]


class Remedy(Enum):
    """What an edited call does with an unused outcome. The release check prints the value."""

    REPEAT = "is made again when its outcome arrives"
    EXTEND = "waits for the rest of the new time"
    KEEP = "keeps its recorded outcome"
    REFUSE = "has an outcome that the run has not used yet"


class ToleratedEdit(NamedTuple):
    """An edit with which a run continues. ``where`` is as from `Lifecycle.where`."""

    where: str
    effect: str


@dataclass(slots=True)
class Edit:
    """A call that differs from its record ``known``. ``was`` and ``now`` identify the two calls."""

    known: Record
    was: str
    now: str
    remedy: Remedy
    where: str
    #: For a step of a conversation or graph: the paths of its edited steps that have kept their outcomes.
    chain: set[str] | None = None

    @property
    def subject(self) -> str:
        kind = kind_of(self.known)
        return {"ask": "question", "timer": "wait"}.get(kind) or f"{kind} {self.known['name']!r}"


def is_repeat(record: Record) -> bool:
    """Return whether a record shows that an edited call was made again."""
    path = record.get("path", "")
    return path.startswith(f"patched/{AGAIN.format('')}") or (
        record["what"] == "timer" and path.endswith(REST.format(""))
    )


def _call(what: Kind, name: str, key: str) -> _Call:
    # A question's name is its text, which the key covers.
    return what, "" if what == "ask" else name, key


class EditedCalls:
    """The edits that one execution has found, by path."""

    __slots__ = ("_arrived", "displaced", "kept", "stale", "waiting")

    def __init__(self) -> None:
        #: Before the outcome, after an outcome that stays, and after one that needs a repeat.
        self.waiting: dict[str, Edit] = {}
        self.kept: dict[str, Edit] = {}
        self.stale: dict[str, Edit] = {}
        #: The paths of changed calls, by the recorded call and by the new one.
        self.displaced: dict[_Call, str] = {}
        self._arrived: dict[_Call, str] = {}

    def replace(self, known: Record, was: str, now: str) -> str:
        """Note that the call ``now`` replaces ``known``. If one of them has only moved, return its other path."""
        old, new = (_call(kind_of(known), known["name"], key) for key in (was, now))
        self.displaced.setdefault(old, known["path"])
        self._arrived.setdefault(new, known["path"])
        return self.displaced.get(new) or self._arrived.get(old, "")

    def moved_from(self, what: Kind, name: str, *keys: str) -> str:
        """Return the path at which the journal has this new call, if the code has made another call there."""
        return next(filter(None, (self.displaced.get(_call(what, name, key)) for key in keys)), "")

    def receive(self, path: str, *, is_used: bool) -> Edit | None:
        """Apply the rule to the outcome that has arrived for ``path``. Return the edit if it must be refused."""
        if (edit := self.waiting.pop(path, None)) is None:
            return None
        # The steps of a chain differ whenever an earlier one does, and belong to the outcome that it has kept.
        if is_used or edit.chain or edit.remedy is Remedy.KEEP:
            self.kept[path] = edit
            if edit.chain is not None:
                edit.chain.add(path)
        elif edit.remedy is Remedy.REFUSE:
            return edit
        else:
            self.stale[path] = edit
        return None

    def discard(self, path: str) -> None:
        """Note that the call at ``path`` is made again, so that nothing uses its recorded outcome."""
        if (edit := self.stale.pop(path, None) or self.kept.pop(path, None)) is None:
            return
        if edit.chain:
            edit.chain.discard(path)
        for paths, key in ((self.displaced, edit.was), (self._arrived, edit.now)):
            if paths.get(call := _call(kind_of(edit.known), edit.known["name"], key)) == path:
                del paths[call]

    def tolerated(self, open_paths: set[str]) -> list[ToleratedEdit]:
        """Describe the edits that affect the run, which still waits for ``open_paths``."""
        remedies = [(edit, Remedy.KEEP) for edit in self.kept.values()]
        remedies += [(edit, edit.remedy) for path, edit in self.waiting.items() if path in open_paths]
        found = (ToleratedEdit(edit.where, f"the changed {edit.subject} {remedy.value}") for edit, remedy in remedies)
        return [*dict.fromkeys(found)]
