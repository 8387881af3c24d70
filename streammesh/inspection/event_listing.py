"""Lists a mesh's recent events and operator actions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from streammesh.store.lenient_replies import entries_of, number
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The maximum number of entries that one list reads per stream.
LOOKED_AT = 5000
PAGE_SIZE = 1000
#: Control stream entries that agents write for each other.
_INTERNAL_EVENTS = frozenset(("beat", "vanished", "clock"))
#: Events that record an action and who took it. The remaining actions are in the control stream.
_OPERATOR_EVENTS = frozenset(
    (
        *("agent.evicted", "ask.answered", "bulk.began", "limit.changed", "limit.skipped", "task.cancelled"),
        *("run.cancel", "run.pause", "run.resume", "run.retried", "run.skip", "run.terminate"),
        *("schedule.pause", "schedule.remove", "schedule.resume", "schedule.run"),
    )
)
#: Message suffixes of cancellations that no person requested.
_AUTOMATIC_CANCELLATIONS = ("by its run", "which takes its place")


@dataclass(frozen=True, slots=True)
class Event:
    """An event, with its Unix time in ms, a `kind` such as `task.retried`, and an optional message.

    `more` counts the similar earlier events that were folded into this one.
    """

    at: float
    kind: str
    text: str
    fields: Mapping[str, str]
    more: int = 0


class EventListing:
    """Lists the events of event mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def newest(self, limit: int = 100, kind: str = "", word: str = "") -> list[Event]:
        """Return up to `limit` events, newest first, whose kind starts with `kind` and whose values contain `word`."""
        found = await self._search_shards(limit, word, lambda event: event.kind.startswith(kind))
        return found[:limit]

    async def acts(self, limit: int = 100, word: str = "") -> list[Event]:
        """Return up to `limit` operator actions, newest first, whose values contain `word`.

        Consecutive task cancellations are folded into one action.
        """
        found = await self._search_stream(
            self._keys.control, limit, word, lambda event: event.kind not in _INTERNAL_EVENTS
        )
        found += await self._search_shards(LOOKED_AT, word, _is_operator_action)
        acts: list[Event] = []
        for event in sorted(found, key=lambda event: -event.at):
            if acts and event.kind == "task.cancelled" and _alike(acts[-1], event):
                acts[-1] = replace(acts[-1], more=acts[-1].more + 1)
            else:
                acts.append(event)
        return acts[:limit]

    async def _search_shards(self, limit: int, word: str, wanted: Callable[[Event], bool]) -> list[Event]:
        found: list[Event] = []
        for shard in range(self._keys.shards):
            found += await self._search_stream(self._keys.events(shard), limit, word, wanted)
        return sorted(found, key=lambda event: -event.at)

    async def _search_stream(self, stream: str, limit: int, word: str, wanted: Callable[[Event], bool]) -> list[Event]:
        found: list[Event] = []
        last = "+"
        for _ in range(LOOKED_AT // PAGE_SIZE):
            page = entries_of(await self._store.look("XREVRANGE", stream, last, "-", "COUNT", PAGE_SIZE))
            for entry, fields in page:
                kind = fields.pop("type", "")
                fields.pop("at", None)
                if any(word in value for value in fields.values()) or not word:
                    event = Event(number(entry.partition("-")[0]), kind, fields.pop("msg", ""), fields)
                    if wanted(event):
                        found.append(event)
                if len(found) == limit:
                    return found
            if len(page) < PAGE_SIZE:
                break
            last = f"({page[-1][0]}"
        return found


def _is_operator_action(event: Event) -> bool:
    return event.kind in _OPERATOR_EVENTS and not event.text.endswith(_AUTOMATIC_CANCELLATIONS)


def _alike(event: Event, other: Event) -> bool:
    return (event.kind, event.text, event.fields.get("capability")) == (
        other.kind,
        other.text,
        other.fields.get("capability"),
    )
