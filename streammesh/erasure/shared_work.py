"""Spares the work that callers with different values of a header have joined, by its ID or key.

Such work has the header of its first caller, and passes it on. So whatever it has started is spared too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from streammesh.erasure.selection import Item, Selection, ancestors

#: The record fields that `marked` reads. `note_join` in lua/lib/inheritance.lua writes the first.
FIELDS = ("shared_by", "correlation", "causation")


def marked(item: Item, selection: Selection, fields: Mapping[str, str | None]) -> Item:
    """Add to ``item`` whether another customer has joined it, and the IDs of its flow and its cause."""
    joined = any(f"header.{name}" in selection.header for name in (fields.get("shared_by") or "").split())
    causes = tuple(id for name in ("correlation", "causation") if (id := fields.get(name)))
    return replace(item, shared=joined and bool(item.verdict), causes=causes)


def spare_shared(items: Collection[Item]) -> tuple[list[Item], set[str]]:
    """Return ``items``, in which shared work and its descendants do not match any more, and the IDs of that work."""
    spared = {item for item in items if item.shared}
    found = spared
    #: ID -> the lives of the spared runs with that ID. Other work has the life ''.
    lives: dict[str, set[str]] = {}
    while found:
        for item in found:
            lives.setdefault(item.id, set()).add(item.life)
        found = {item for item in items if item not in spared and _descends(item, lives)}
        spared |= found
    return [replace(item, verdict=False) if item in spared else item for item in items], {*lives}


def _descends(item: Item, lives: Mapping[str, set[str]]) -> bool:
    if item.kind == "letter" and "" in lives.get(item.id, ()):
        return True
    # The ID of a run's own work tells which of the runs with that ID has started it.
    runs = [*ancestors(item.id), *([item.owner] if item.owner else [])]
    if known := [life in lives[id] for id, life in runs if life and id in lives]:
        return any(known)
    return any(id in lives and id != item.id for id in (*item.causes, item.origin, *(id for id, _ in runs)))
