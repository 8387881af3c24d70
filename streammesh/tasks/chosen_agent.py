"""Distinguishes an agent that the mesh selected from one that the caller gave by ID."""

from __future__ import annotations


class Chosen(str):
    """The ID of an agent selected by name or strategy. Its task may move to another agent if it has no free slot."""

    __slots__ = ()
