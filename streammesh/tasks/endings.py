"""Stores ``on_failure`` and ``retention`` in each shard, for the scripts that end a task outside its handler.

Both share one hash, so that a script reads them with one command. See lua/lib/failure_tasks.lua.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain

from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: A script still reads the record after it has set the TTL, and on Redis 7.0 a key can expire meanwhile.
MIN_RETENTION_S = 1


def ending_fields(declared: Iterable[tuple[str, str, float | None]]) -> dict[str, str]:
    """Return the hash fields for each (capability, on_failure, retention). An empty value deletes its field."""
    fields: dict[str, str] = {}
    for capability, on_failure, retention in declared:
        kept = "" if retention is None else str(int(max(retention, MIN_RETENTION_S) * 1000))
        fields |= {capability: on_failure, f"{capability} retention": kept}
    return fields


class Endings:
    """The declarations of one mesh. ``fields`` are results of `ending_fields`."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def declare(self, fields: Mapping[str, str]) -> None:
        """Store the fields. Those of other capabilities stay."""
        # `changed` reads the first shard, so writing it last lets another agent finish an interrupted call.
        for shard in reversed(range(self._keys.shards)) if fields else ():
            await self._store.run("failure_hook_put", [self._keys.prefix(shard)], [*chain(*fields.items())])

    async def changed(self, fields: Mapping[str, str]) -> dict[str, str]:
        """Return those of ``fields`` that differ from the stored ones."""
        stored = fields_of(await self._store.look("HGETALL", self._keys.failure_hooks)) if fields else {}
        return {name: value for name, value in fields.items() if stored.get(name, "") != value}
