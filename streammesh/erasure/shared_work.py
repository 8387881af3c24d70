"""Spares the work that callers with different values of a header have joined, by its ID or key.

Such work has the header of its first caller, and passes it on. So whatever it has started is spared too. Its record can
expire before that work ends. If a selected value has labelled shared work, unfinished work is therefore erased only
if it can be traced to a start that was not shared.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import chain

from streammesh.erasure.selection import Item, Selection, ancestors
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.lineage import starter_of

#: The record fields that `marked` reads. `note_join` in lua/lib/inheritance.lua writes the first.
FIELDS = ("shared_by", "correlation", "causation", "via", "state")
#: The states in which a run or task has nothing left to do, to retry or to replay.
_DONE = {"run": ("succeeded", "cancelled"), "task": ("succeeded", "cancelled", "expired", "failed"), "letter": ()}
_JOINED = "callers with another value of the header have joined them"
_UNTRACED = "they may stem from work that other customers had joined, and whose record has expired"
_BY_ID = "erase runs and tasks by their IDs if no other customer needs them"


def marked(item: Item, selection: Selection, fields: Mapping[str, str | None]) -> Item:
    """Add to ``item`` whether another customer has joined it, and what its record says about its cause.

    ``from_root`` means that the handler of a client's task has started it: its path has one agent and no budget.
    """
    joined = any(f"header.{name}" in selection.header for name in (fields.get("shared_by") or "").split())
    flow, via = fields.get("correlation") or "", fields.get("via") or "~"
    causes = tuple(filter(None, (flow, starter_of(flow, fields.get("causation") or ""))))
    return replace(
        item,
        shared=joined and bool(item.verdict),
        causes=() if causes == (item.id,) else causes,
        from_root=len(causes) == 2 and causes[0] == causes[1] and " " not in via and not via.startswith("~"),
        unfinished=item.kind in _DONE and fields.get("state") not in _DONE[item.kind],
    )


class SharedWork:
    """Decides which matches of one erasure stay, and remembers that between its searches."""

    def __init__(self, store: Store, keys: Keys, selection: Selection) -> None:
        self._store, self._keys, self._selection = store, keys, selection
        #: Whether a selected value has labelled shared work, and whether a client had enqueued such work.
        self.was_joined = self._root_was_joined = False
        #: The IDs of the work that stays.
        self.spared: set[str] = set()
        #: The IDs of the matches that descend from no shared work. They outlast the deletion of the records.
        self.own: set[str] = set()
        self.warnings: list[str] = []

    async def read_joins(self) -> None:
        """Call this after a search, so that it misses no join that the search has seen."""
        if pairs := [*chain.from_iterable(self._selection.header.items())]:
            prefixes = map(self._keys.prefix, range(self._keys.shards))
            found = max([await self._store.run("erase_joins", [prefix], pairs) for prefix in prefixes])
            self.was_joined, self._root_was_joined = found > 0, found > 1

    def spare(self, items: Collection[Item]) -> list[Item]:
        """Return ``items``, in which the work that stays does not match any more."""
        joined = {item for item in items if item.shared}
        spared = _with_descendants(joined, items)
        untraced = self._untraced([item for item in items if item not in spared]) if self.was_joined else []
        doubtful = {item for item in untraced if item.unfinished}
        spared = _with_descendants(spared | doubtful, items)
        self.spared = {item.id for item in spared}
        self.warnings = [*kept_warning(_names(joined), _JOINED), *kept_warning(_names(doubtful))]
        return [replace(item, verdict=False) if item in spared else item for item in items]

    def is_own_message(self, fields: Mapping[str, str]) -> bool:
        """Return whether a matching topic message is known to stem from no shared work."""
        message = Item("entry", fields.get("id", ""), 0)
        return not self.was_joined or self._is_own(marked(message, self._selection, fields))

    def _untraced(self, items: Collection[Item]) -> list[Item]:
        """Add the matches that are known to be the customer's to `own`, and return the others."""
        # The index entry of an expired record does not show its cause.
        left = [item for item in items if item.verdict and item.stamp is not None]
        while own := {item for item in left if self._is_own(item)}:
            self.own.update(item.id for item in own if item.kind != "letter")
            left = [item for item in left if item not in own]
        return left

    def _is_own(self, item: Item) -> bool:
        if item.kind == "letter":
            # It shows only its flow.
            return item.id in self.own or not item.causes
        if starters := [id for id in (item.origin, item.owner and item.owner[0]) if id]:
            return starters[0] in self.own
        # The ID of the cause proves nothing, because a shared task has an ID from its first caller's run.
        if runs := [id for id, _ in ancestors(item.id)]:
            return not self.own.isdisjoint(runs)
        return not item.causes or item.causes[-1] in self.own or (item.from_root and not self._root_was_joined)


def kept_warning(names: Collection[str], why: str = _UNTRACED, advice: str = _BY_ID) -> list[str]:
    """Return a list with the warning about the ``names`` that stay, or an empty list."""
    listed = ", ".join(sorted(names)[:10]) + (", …" if len(names) > 10 else "")
    return [f"{listed} and the work that they started were kept, because {why}; {advice}"] if names else []


def _names(items: Collection[Item]) -> set[str]:
    return {f"{'run' if item.life else item.kind} {item.id}" for item in items}


def _with_descendants(found: set[Item], items: Collection[Item]) -> set[Item]:
    spared = set(found)
    #: ID -> the lives of the spared runs with that ID. Other work has the life ''.
    lives: dict[str, set[str]] = {}
    while found:
        for item in found:
            lives.setdefault(item.id, set()).add(item.life)
        found = {item for item in items if item not in spared and _descends(item, lives)}
        spared |= found
    return spared


def _descends(item: Item, lives: Mapping[str, set[str]]) -> bool:
    if item.kind == "letter" and "" in lives.get(item.id, ()):
        return True
    # The ID of a run's own work tells which of the runs with that ID has started it.
    runs = [*ancestors(item.id), *([item.owner] if item.owner else [])]
    if known := [life in lives[id] for id, life in runs if life and id in lives]:
        return any(known)
    # The work of an outbox row has its own flow, so only its cause shows the run whose task wrote the row.
    runs += ancestors(item.causes[-1]) if item.causes else ()
    return any(id in lives and id != item.id for id in (*item.causes, item.origin, *(id for id, _ in runs)))
