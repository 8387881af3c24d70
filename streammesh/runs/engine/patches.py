"""The answers of `run.patched`, and of the guards around changes of the engine itself: each stays as it was first."""

from __future__ import annotations

from typing import Any, Protocol

from streammesh.runs.engine.effects import Effect

__all__ = ["OLD_WAY", "Patches"]

#: Begins the path of a record that says that the run keeps the old way, where its commands alone would not tell.
OLD_WAY = "unpatched/"


class Journaled(Protocol):
    """The execution that asks."""

    known: dict[str, dict[str, Any]]
    ended_after: int

    @property
    def behind(self) -> bool: ...
    def command(self, what: str, name: str, journal: dict[str, Any], effect: Effect | None, path: str) -> bool: ...


class Patches:
    """The answers that one execution has got."""

    def __init__(self) -> None:
        self.answers: dict[str, bool] = {}

    def applies(self, execution: Journaled, id: str, passed: bool) -> bool:
        """Whether the patch ``id`` applies: it is recorded, or no earlier execution has come here (then it is recorded
        now). One has where the journal has more commands or an end, or where it has ``passed`` this place without
        any."""
        if id not in self.answers:
            self.answers[id] = _decide(execution, id, passed)
        return self.answers[id]


def _decide(execution: Journaled, id: str, passed: bool) -> bool:
    # No name of a command holds a slash. Earlier journals have a dot there.
    new, old = f"patched/{id}", f"{OLD_WAY}{id}"
    recorded = (one for one in (f"patched.{id}", new, old) if execution.known.get(one, {}).get("what") == "patched")
    path = next(recorded, None)
    if path is None:
        if execution.behind or execution.ended_after >= 0:
            return False
        path = old if passed else new
    execution.command("patched", id, {}, None, path)
    return path != old
