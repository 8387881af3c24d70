"""Lists a mesh's recent events and operator actions."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import chain

from streammesh.store.lenient_replies import entries_of, number
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The maximum number of entries that one list reads per stream. An event stream keeps about 10,000.
LOOKED_AT = 11_000
PAGE_SIZE = 1000
#: Control stream entries that agents write for each other.
INTERNAL_EVENTS = frozenset(("beat", "vanished", "clock"))
#: Events that record an action and who took it. The remaining actions are in the control stream.
_OPERATOR_EVENTS = frozenset(
    (
        *("agent.evicted", "ask.answered", "ask.declined", "bulk.began", "limit.changed", "limit.skipped"),
        *("run.cancel", "run.pause", "run.resume", "run.retried", "run.skip", "run.terminate"),
        *("schedule.pause", "schedule.remove", "schedule.resume", "schedule.run", "task.cancelled"),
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


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Selects events for the console and the CLI. A `kind` that ends in a dot is a prefix."""

    kind: str = ""
    word: str = ""
    only_actions: bool = False

    def matches(self, fields: Mapping[str, str]) -> bool:
        name = fields.get("type", "")
        # The types of the control stream have no prefix, so `drain` gets `agent.` from its field `agent`.
        is_control = "." not in name
        subject = next((key for key in ("run", "task", "letter", "agent", "vote", "auction") if key in fields), "")
        full_name = f"{subject.replace('letter', 'task')}.{name}" if is_control else name
        by_person = name in _OPERATOR_EVENTS and not fields.get("msg", "").endswith(_AUTOMATIC_CANCELLATIONS)
        return (
            name not in INTERNAL_EVENTS
            and (is_control or by_person or not self.only_actions)
            and (full_name.startswith(self.kind) if self.kind.endswith(".") else self.kind in ("", name))
            and (not self.word or any(self.word in value for key, value in fields.items() if key != "at"))
        )


def event_streams(keys: Keys) -> list[str]:
    """Return the streams that together are the event log."""
    return [*map(keys.events, range(keys.shards)), keys.control]


async def newest_events(store: Store, keys: Keys, limit: int, wanted: EventFilter) -> list[Event]:
    """Return up to `limit` events, newest first. Among actions, consecutive task cancellations are folded."""
    most = LOOKED_AT if wanted.only_actions else limit
    found = await asyncio.gather(*(_search(store, stream, most, wanted) for stream in event_streams(keys)))
    events: list[Event] = []
    for event in sorted(chain(*found), key=lambda event: -event.at):
        folds = wanted.only_actions and event.kind == "task.cancelled"
        if folds and events and _fold_key(events[-1]) == _fold_key(event):
            events[-1] = replace(events[-1], more=events[-1].more + 1)
        else:
            events.append(event)
    return events[:limit]


async def _search(store: Store, stream: str, limit: int, wanted: EventFilter) -> list[Event]:
    found: list[Event] = []
    last = "+"
    for _ in range(LOOKED_AT // PAGE_SIZE):
        page = entries_of(await store.look("XREVRANGE", stream, last, "-", "COUNT", PAGE_SIZE))
        for entry, fields in page:
            if wanted.matches(fields):
                fields.pop("at", None)
                kind, text = fields.pop("type", ""), fields.pop("msg", "")
                found.append(Event(number(entry.partition("-")[0]), kind, text, fields))
            if len(found) == limit:
                return found
        if len(page) < PAGE_SIZE:
            break
        last = f"({page[-1][0]}"
    return found


def _fold_key(event: Event) -> tuple[str | None, ...]:
    return event.kind, event.text, event.fields.get("capability")
