"""Finds the candidates of an erasure in the archive. Only the first line of each object is read."""

from __future__ import annotations

from collections.abc import Callable

from streammesh.erasure.redis_search import owner_in
from streammesh.erasure.selection import ErasedWork, Item
from streammesh.erasure.shared_work import marked
from streammesh.errors import InvalidPayload
from streammesh.runs.archive.file_format import find_heads, folder_of, read_heads
from streammesh.store.storage.external_storage import ExternalStorage, RunQuery, safe_name
from streammesh.wire.keys import Keys


class ArchiveSearch:
    """Searches the archive. The first search also looks for the headers. Later ones read only relatives."""

    def __init__(self, storage: ExternalStorage, keys: Keys, erased: ErasedWork) -> None:
        self._storage = storage
        self._keys = keys
        self._erased = erased
        self._headers = [(name.removeprefix("header."), value) for name, value in erased.selection.header.items()]
        #: The keys of the objects whose first line cannot be read.
        self.damaged: set[str] = set()

    async def run(self, on_read: Callable[[], object]) -> set[Item]:
        """Return the archived runs that match the filter, or are related to erased work."""
        stems = {safe_name(root).partition("~")[0] for root in self._erased.roots}
        # In a folder's name, these stand for the separators of an ID, or end the ID.
        starts = {stem + end for stem in stems for end in "_~/"}

        def on_damaged(key: str, _: InvalidPayload) -> None:
            self.damaged.add(key)

        searches = [find_heads(self._storage, RunQuery(headers=self._headers), on_damaged)] if self._headers else []
        # Without an index, the search for headers reads every object.
        if starts and (self._storage.indexed or not searches):
            searches.append(read_heads(self._storage, None, on_damaged, starts))
        items: set[Item] = set()
        async for found in (found for search in searches async for found in search):
            on_read()
            id, fields = found.head.id, found.head.fields
            verdict = self._erased.selection.verdict(fields)
            if verdict or self._erased.is_related(id):
                shard, owner, at = self._keys.shard_of(id), owner_in(fields), fields.get("started_at", "")
                item = Item("archived", id, shard, found.life, found.key, verdict=verdict, owner=owner, started_at=at)
                items.add(marked(item, self._erased.selection, fields))
        self._headers = []
        return items

    async def remove_remains(self) -> None:
        """Remove unfinished writes, and the empty folders of erased runs, whose names contain run IDs."""
        await self._storage.remove_remains(map(folder_of, self._erased.run_ids()))

    def unidentified(self) -> list[str]:
        """Return the keys of the damaged objects that may be anyone's."""
        return sorted(self.damaged - {item.where for item in self.identify_damaged()})

    def identify_damaged(self) -> list[Item]:
        """Return the damaged objects whose key has the ID and life of an erased run."""
        folders = {folder_of(id): id for id in self._erased.run_ids()} if self.damaged else {}
        items = []
        for key in self.damaged:
            folder, _, name = key.rpartition("/")
            life = name.partition("-")[0].lstrip("0") or "0"
            if (id := folders.get(folder)) and self._erased.has_life(id, life):
                items.append(Item("archived", id, self._keys.shard_of(id), life, key, verdict=True))
        return items
