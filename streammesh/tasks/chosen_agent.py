"""Distinguishes an agent that the mesh selected from one that the caller gave by ID."""

from __future__ import annotations


class Chosen(str):
    """The ID of an agent selected by name or strategy. Its task may move to another agent if it has no free slot."""

    __slots__ = ()


class ChosenByName(Chosen):
    """The ID of an agent selected by name. Its task stays with that name while such an agent lives."""

    __slots__ = ()


def target_pairs(to: str) -> tuple[str, ...]:
    """Return the record fields of a task that is addressed to the agent ``to``."""
    if isinstance(to, ChosenByName):
        return "to", to, "chosen", "1", "named", to.rpartition(".")[0]
    return ("to", to, "chosen", "1") if isinstance(to, Chosen) else ("to", to)
