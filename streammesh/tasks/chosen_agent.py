"""The addressee of a directed task: an agent that the caller named, or one that the mesh chose."""

from __future__ import annotations


class Chosen(str):
    """The id of an agent that was chosen for a task, by its name or a strategy:
    if it has no room, another one may be chosen."""

    __slots__ = ()
