"""Deletes what erased work has left outside its records: chunks, update answers, pushed results, events and IDs.

These have no headers, and they can outlive their record. If the record expired before the erasure, nothing says whose
they are. Such chunks, answers and pushed results are deleted for every customer, but only after `GRACE_MS`. No call can
ask for them any more, so only a caller that was already waiting could still read them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from streammesh.erasure.selection import ErasedWork, ancestors
from streammesh.erasure.shard_reads import ShardReads
from streammesh.runs.archive.file_format import folder_of
from streammesh.store.lenient_replies import number
from streammesh.store.store import Store
from streammesh.wire.keys import GROUP, Keys

#: How long a pushed result is guaranteed to wait for its reader. See `tell_client` in lua/lib/core.lua.
GRACE_MS = 600_000
#: The expiry that scripts give an update's record: while it is open, if the caller chose its ID, and otherwise.
_UPDATE_OPEN_MS, _UPDATE_NAMED_MS, _UPDATE_MS = 604_800_000, 259_200_000, 3_600_000
#: The states in which a task or run pushes its result or error. The replies to messages have other states.
_OUTCOMES = ("succeeded", "failed", "dead", "cancelled", "expired")
#: The starts of the names of the streams and lists that can hold traces.
_STREAMS, _LISTS = ("events", "control", "replies:", "mail:"), ("failed-runs", "ended:", "started:")
#: The entry fields that `_subjects_in` and `_has_text` read.
_FIELDS = ("id", "type", "state", "value", "msg", "task", "run", "vote", "auction", "correlation", "causation")


class _Record(NamedTuple):
    """The kind and ID of the record that a trace is about."""

    kind: str
    id: str

    @property
    def name(self) -> str:
        return f"{self.kind}:{self.id}"


class TraceCleanup:
    """One pass over a shard. With ``expired_events``, it also deletes every event text whose record has expired."""

    def __init__(self, store: Store, keys: Keys, shard: int, erased: ErasedWork, *, expired_events: bool) -> None:
        self._store = store
        self._keys = keys
        self._reads = ShardReads(store, keys, shard)
        self._erased = erased
        self._expired_events = expired_events
        #: IDs identify all traces of the selected work. Headers identify only those whose record was found.
        self._seeks_ownerless = bool(erased.selection.header)
        self._archived: dict[str, bool] = {}
        self._now_ms = 0.0
        #: The numbers of ownerless traces that stay: those within `GRACE_MS`, and event texts.
        self.recent = self.event_texts = 0

    async def delete(self) -> None:
        seconds, _ = await self._store.command("TIME", server=self._store.servers.owner(self._reads.prefix))
        self._now_ms = 1000 * number(seconds)
        async for page in self._reads.names("chunks:", "update:", "flow:", "corr:", *_STREAMS, *_LISTS):
            names = [name for name in page if not name.startswith("started:~")]
            await self._chunks([name for name in names if name.startswith("chunks:")])
            await self._updates([name for name in names if name.startswith("update:")])
            await self._flows(names)
            for name in names:
                if name.startswith(_STREAMS):
                    await self._entries(name)
                elif name.startswith(_LISTS):
                    await self._listed_ids(name)

    async def _chunks(self, names: list[str]) -> None:
        written = [_time_of(entry) for entry in await self._reads.newest(names)]
        subjects = [_subject_of(name.removeprefix("chunks:")) for name in names]
        erased = [self._is_erased(subject, at) for subject, at in zip(subjects, written, strict=True)]
        await self._delete_keys(zip(names, subjects, written, erased, strict=True))

    async def _updates(self, names: list[str]) -> None:
        keys = [self._reads.prefix + name for name in names]
        records = await self._reads.replies(("HMGET", key, "life", "state", "asked") for key in keys)
        ttls = await self._reads.replies(("PTTL", key) for key in keys)
        found, of_earlier_lives = [], []
        for name, record, ttl in zip(names, records, ttls, strict=True):
            life, state, asked = record or (None, None, None)
            run = name.removeprefix("update:").rpartition("/")[0]
            if state and self._erased.has_life(run, life or ""):
                of_earlier_lives.append(("DEL", self._reads.prefix + name))
            elif state:
                full = _UPDATE_OPEN_MS if state == "open" else _UPDATE_NAMED_MS if asked else _UPDATE_MS
                found.append((name, _Record("run", run), self._now_ms - (full - ttl), False))
        await self._reads.replies(of_earlier_lives)
        await self._delete_keys(found)

    async def _delete_keys(self, found: Iterable[tuple[str, _Record, float, bool]]) -> None:
        """Delete erased and old ownerless keys. Each has its name, its subject, its time and whether it is erased."""
        found = list(found)
        ownerless = await self._ownerless(subject for _, subject, _, erased in found if not erased)
        args = []
        for name, subject, at, erased in found:
            if erased or (subject in ownerless and self._is_past_grace(at)):
                args += [name, subject.name]
        if args:
            await self._store.run("erase_traces", [self._reads.prefix], ["keys", *args])

    async def _entries(self, name: str) -> None:
        key = self._reads.prefix + name
        async for page in self._reads.entries(name, *_FIELDS):
            erased, texts = [], []
            for entry, fields in page:
                at, subjects = _time_of(entry), _subjects_in(name, fields)
                has_text = bool(subjects) and _has_text(name, fields)
                # If a run ID was reused in this millisecond, the text may belong to the previous run.
                times = (at, at - 1) if has_text else (at,)
                if subject := next((item for item in subjects for ms in times if self._is_erased(item, ms)), None):
                    erased.append((entry, subject))
                elif has_text:
                    texts.append((entry, subjects[0]))
            # Another task may have this ID now.
            reused = await self._existing(subject for _, subject in erased if subject.kind == "task")
            entries = [entry for entry, subject in erased if subject not in reused]
            ownerless = await self._ownerless(subject for _, subject in texts)
            for entry in (entry for entry, subject in texts if subject in ownerless):
                if name == "events" and not self._expired_events:
                    self.event_texts += 1
                elif name == "events" or self._is_past_grace(_time_of(entry)):
                    entries.append(entry)
            if entries:
                await self._reads.replies([("XACK", key, GROUP, *entries), ("XDEL", key, *entries)])

    async def _flows(self, names: list[str]) -> None:
        """Delete the traces and counters of the flows that erased work has started."""
        # The counters of a step execution have a suffix. See `Lineage.budget`.
        ids = {n: re.sub(r"~[0-9a-f]{8}$", "", n[5:]) for n in names if n[:5] in ("flow:", "corr:")}
        flows = {n: (_Record("run", id), _Record("task", id)) for n, id in ids.items()}
        erased = {name: subjects for name, subjects in flows.items() if any(map(self._is_erased, subjects))}
        alive = await self._existing(subject for subjects in erased.values() for subject in subjects)
        await self._reads.replies(("DEL", self._reads.prefix + n) for n in erased if alive.isdisjoint(erased[n]))

    async def _listed_ids(self, name: str) -> None:
        kind = "task" if name.startswith("ended:") else "run"
        (ids,) = await self._reads.replies([("LRANGE", self._reads.prefix + name, 0, -1)])
        if erased := {id for id in ids or () if self._is_erased(_Record(kind, id))}:
            await self._store.run("erase_traces", [self._reads.prefix], ["list", name, kind, *erased])

    def _is_erased(self, subject: _Record, at_ms: float = math.inf) -> bool:
        if subject.kind == "run":
            return self._erased.has_run(subject.id, at_ms)
        if subject.kind == "task":
            return self._erased.has_task(subject.id)
        return self._erased.has_descendant(subject.id)

    def _is_past_grace(self, at_ms: float) -> bool:
        """Return whether an ownerless trace is old enough to delete. Count it otherwise."""
        past = self._now_ms - at_ms > GRACE_MS
        self.recent += not past
        return past

    async def _existing(self, subjects: Iterable[_Record]) -> set[_Record]:
        distinct = list(set(subjects))
        keys = (self._keys.prefix(self._keys.shard_of(subject.id)) + subject.name for subject in distinct)
        replies = await self._reads.replies(("EXISTS", key) for key in keys)
        return {subject for subject, exists in zip(distinct, replies, strict=True) if exists}

    async def _ownerless(self, subjects: Iterable[_Record]) -> set[_Record]:
        """Return the subjects that have neither a record nor a run above them, in Redis or in the archive."""
        if not self._seeks_ownerless:
            return set()
        owners = {item: [item, *(_Record("run", id) for id, _ in ancestors(item.id))] for item in set(subjects)}
        existing = await self._existing(owner for some in owners.values() for owner in some)
        return {
            subject
            for subject, some in owners.items()
            if existing.isdisjoint(some)
            and not any([await self._is_archived(owner.id) for owner in some if owner.kind == "run"])
        }

    async def _is_archived(self, id: str) -> bool:
        if (storage := self._store.external) is None:
            return False
        if id not in self._archived:
            self._archived[id] = bool([found async for found in storage.list(folder_of(id))])
        return self._archived[id]


def _time_of(entry: str) -> float:
    return number(entry.partition("-")[0])


def _subject_of(name: str) -> _Record:
    """Parse the ID under which clients wait, such as ``run <id>``. A plain ID is a task."""
    kind, _, id = name.rpartition(" ")
    if kind == "update":
        return _Record("run", id.rpartition("/")[0])
    return _Record(kind or "task", id.removesuffix("/~changes"))


def _subjects_in(stream: str, fields: Mapping[str, str]) -> list[_Record]:
    """Return what a stream entry is about."""
    id = fields.get("id", "")
    if stream.startswith("replies:"):
        names = fields.get("value", "").split(",") if fields.get("state") == "nudge chunks" else [id]
        return [_subject_of(name) for name in names]
    if stream.startswith("mail:"):
        kind = fields.get("type", "")
        if kind == "task.cancel":
            return [_Record("task", id.removeprefix("cancel:"))]
        if kind.startswith("auction."):
            return [_Record("auction", fields.get("causation", ""))]
        return [_Record("vote", fields["vote"])] if "vote" in fields else []
    subjects = [_Record(kind, fields[kind]) for kind in ("task", "run", "vote", "auction") if kind in fields]
    if fields.get("type") == "boundary.reached":
        subjects += [_Record(kind, fields.get("correlation", "")) for kind in ("task", "run")]
    return subjects


def _has_text(stream: str, fields: Mapping[str, str]) -> bool:
    """Return whether an entry can hold user data: a result, a journal record or an error message."""
    if stream.startswith("replies:"):
        state = fields.get("state", "")
        is_record = state.startswith("nudge ") and state != "nudge chunks"
        return "value" in fields and (state in _OUTCOMES or is_record) and not fields["id"].startswith("auction ")
    return stream == "events" and "msg" in fields and not fields["msg"].startswith("by ") and "auction" not in fields
