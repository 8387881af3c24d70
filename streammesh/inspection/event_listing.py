"""Lists what happened in a mesh: the newest entries of its audit tail, and the acts of operators. Read-only."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from streammesh.store.lenient_replies import entries_of, number
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The most entries of each stream that one list looks at.
LOOKED_AT = 5000
PAGE = 1000
#: Entries of the control stream that agents write for each other.
_AGENTS_OWN = frozenset(("beat", "vanished", "clock"))
#: Events that are acts of somebody, who is named in them. The other acts are in the control stream.
_ACTS = frozenset(
    (
        *("agent.evicted", "ask.answered", "bulk.began", "limit.changed", "limit.skipped", "task.cancelled"),
        *("run.cancel", "run.pause", "run.resume", "run.skip", "run.terminate"),
        *("schedule.pause", "schedule.remove", "schedule.resume", "schedule.run"),
    )
)
#: Ends of the message of a task that was cancelled by no person.
_BY_NOBODY = ("by its run", "which takes its place")


@dataclass(frozen=True, slots=True)
class Event:
    """One event. ``at`` is in ms since 1970, ``kind`` such as task.retried, ``text`` a message, or ''. ``more`` counts
    those before it that are like it."""

    at: float
    kind: str
    text: str
    fields: Mapping[str, str]
    more: int = 0


class EventListing:
    """Lists the events of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def newest(self, limit: int = 100, kind: str = "", word: str = "") -> list[Event]:
        """Up to ``limit`` events, newest first, whose kind begins with ``kind``; ``word`` is in one of their values,
        such as an id, a capability or a name.
        """
        found = await self._of_all_shards(limit, word, lambda one: one.kind.startswith(kind))
        return found[:limit]

    async def acts(self, limit: int = 100, word: str = "") -> list[Event]:
        """Up to ``limit`` acts of people and programs, newest first, with the ``word`` in one of their values. Tasks
        that were cancelled one after the other are one act."""
        found = await self._last_of(self._keys.control, limit, word, lambda one: one.kind not in _AGENTS_OWN)
        found += await self._of_all_shards(LOOKED_AT, word, _is_act)
        acts: list[Event] = []
        for one in sorted(found, key=lambda one: -one.at):
            if acts and one.kind == "task.cancelled" and _alike(acts[-1], one):
                acts[-1] = replace(acts[-1], more=acts[-1].more + 1)
            else:
                acts.append(one)
        return acts[:limit]

    async def _of_all_shards(self, limit: int, word: str, wanted: Callable[[Event], bool]) -> list[Event]:
        found: list[Event] = []
        for shard in range(self._keys.shards):
            found += await self._last_of(self._keys.events(shard), limit, word, wanted)
        return sorted(found, key=lambda one: -one.at)

    async def _last_of(self, stream: str, limit: int, word: str, wanted: Callable[[Event], bool]) -> list[Event]:
        found: list[Event] = []
        last = "+"
        for _ in range(LOOKED_AT // PAGE):
            page = entries_of(await self._store.look("XREVRANGE", stream, last, "-", "COUNT", PAGE))
            for entry, fields in page:
                kind = fields.pop("type", "")
                fields.pop("at", None)
                if any(word in value for value in fields.values()) or not word:
                    one = Event(number(entry.partition("-")[0]), kind, fields.pop("msg", ""), fields)
                    if wanted(one):
                        found.append(one)
                if len(found) == limit:
                    return found
            if len(page) < PAGE:
                break
            last = f"({page[-1][0]}"
        return found


def _is_act(one: Event) -> bool:
    return one.kind in _ACTS and not one.text.endswith(_BY_NOBODY)


def _alike(one: Event, other: Event) -> bool:
    return (one.kind, one.text, one.fields.get("capability")) == (
        other.kind,
        other.text,
        other.fields.get("capability"),
    )
