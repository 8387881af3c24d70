"""Finds and deletes the topic messages that an erasure's headers select. An unread one would start new work."""

from __future__ import annotations

from collections.abc import Mapping

from streammesh.erasure.selection import Selection
from streammesh.erasure.shard_reads import ShardReads, batches
from streammesh.erasure.shared_work import FIELDS, SharedWork, kept_warning
from streammesh.store.lenient_replies import fields_of
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.store.stream_tail import place
from streammesh.wire.keys import Keys
from streammesh.wire.reserved_entry_fields import header_field

BATCH = 200


class TopicMessages:
    """The selected messages of all topics. ``count`` is how many were found so far, deleted or not."""

    def __init__(self, store: Store, keys: Keys, selection: Selection, change: LongChange, shared: SharedWork) -> None:
        self._keys, self._change, self._shared = keys, change, shared
        self._reads = ShardReads(store, keys, 0)
        self._wanted = {header_field(name.removeprefix("header.")): value for name, value in selection.header.items()}
        self._found: set[tuple[str, str]] = set()
        self.warnings: list[str] = []

    @property
    def count(self) -> int:
        return len(self._found)

    async def find(self) -> dict[str, list[str]]:
        """Return the entry IDs by topic."""
        if not self._wanted:
            return {}
        # A topic that only gets a plain XADD is listed if a subscription declares it.
        listed = await self._reads.replies([("HKEYS", self._keys.topics), ("HKEYS", self._keys.declared_topics)])
        entries: dict[str, list[str]] = {}
        kept: list[str] = []
        for topic in {name for names in listed for name in names or () if name != "*" and " " not in name}:
            async for page in self._reads.entries(f"topic:{topic}", "id", *FIELDS, *self._wanted):
                matches = {entry: fields for entry, fields in page if self._matches(fields)}
                untraced = [entry for entry, fields in matches.items() if not self._shared.is_own_message(fields)]
                unread = await self._unread(topic, untraced) if untraced else set()
                entries.setdefault(topic, []).extend(entry for entry in matches if entry not in unread)
                kept += (f"message {topic} {entry}" for entry in unread)
        self.warnings = kept_warning(kept, advice="erase again when every group of their topics has read them")
        self._found.update((topic, entry) for topic, some in entries.items() for entry in some)
        return entries

    def _matches(self, fields: Mapping[str, str]) -> bool:
        # The messages of shared work have only the first customer's headers.
        is_shared = any(fields.get(name, "") in self._shared.spared for name in ("correlation", "causation"))
        return self._wanted.items() <= fields.items() and not is_shared

    async def _unread(self, topic: str, entries: list[str]) -> set[str]:
        """Return the ``entries`` that a group has not acknowledged."""
        key, unread = self._keys.topic(topic), set[str]()
        (groups,) = await self._reads.replies([("XINFO", "GROUPS", key)])
        for group in map(fields_of, groups or ()):
            delivered = place(group["last-delivered-id"])
            pending = await self._reads.replies(("XPENDING", key, group["name"], entry, entry, 1) for entry in entries)
            unread.update(
                entry for entry, held in zip(entries, pending, strict=True) if held or place(entry) > delivered
            )
        return unread

    async def delete(self) -> None:
        """Delete the messages that match now. Subscribers do not report them as a gap."""
        for topic, entries in (await self.find()).items():
            for batch in batches(entries, BATCH):
                await self._change.run("topic_erase", [self._reads.prefix], [topic, *batch])
