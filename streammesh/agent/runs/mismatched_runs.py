"""Remembers the runs whose journal does not match this agent's code. Other agents may have matching code."""

from __future__ import annotations

from dataclasses import dataclass

MAX_REMEMBERED = 10_000


@dataclass(slots=True)
class Mismatch:
    """Why a journal that ends with ``last_suffix`` does not match, and how often it has come back since.

    With ``unread``, the only problem is an invalid value that no execution has read.
    """

    reason: str
    last_suffix: bytes
    unread: bool = False
    handovers: int = 0


class MismatchedRuns:
    """The most recent mismatches of one agent."""

    def __init__(self) -> None:
        self._known: dict[str, Mismatch] = {}

    def find(self, run: str, last_suffix: bytes) -> Mismatch | None:
        """Return the run's mismatch if its journal still ends with ``last_suffix``."""
        known = self._known.get(run)
        return known if known is not None and known.last_suffix == last_suffix else None

    def add(self, run: str, last_suffix: bytes, reason: str, unread: bool) -> bool:
        """Remember a mismatch, and return whether the journal has changed since the last one."""
        former = self.find(run, last_suffix)
        self._known.pop(run, None)
        self._known[run] = Mismatch(reason, last_suffix, unread, former.handovers if former else 0)
        if len(self._known) > MAX_REMEMBERED:
            del self._known[next(iter(self._known))]
        return former is None
