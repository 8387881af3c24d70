"""Runs whose journal this agent's code does not fit: other agents may have the version that does."""

from __future__ import annotations

from dataclasses import dataclass

#: How many such runs an agent remembers.
REMEMBERED = 10_000


@dataclass(slots=True)
class Misfit:
    """Why a journal that ended with ``last`` did not fit, and how often it came back since. ``unread``: the journal
    fits, but for a value that no code has read."""

    why: str
    last: bytes
    unread: bool = False
    passed: int = 0


class MisfitRuns:
    """Those that this agent has met, the newest last."""

    def __init__(self) -> None:
        self._known: dict[str, Misfit] = {}

    def find(self, run: str, last: bytes) -> Misfit | None:
        """The run, if its journal still ends with ``last``."""
        known = self._known.get(run)
        return known if known is not None and known.last == last else None

    def add(self, run: str, last: bytes, why: str, unread: bool) -> bool:
        """Remember it; True when its journal is another one than at the last time."""
        former = self.find(run, last)
        self._known.pop(run, None)
        self._known[run] = Misfit(why, last, unread, former.passed if former else 0)
        if len(self._known) > REMEMBERED:
            del self._known[next(iter(self._known))]
        return former is None
