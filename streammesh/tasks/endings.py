"""Stores ``on_failure`` and ``retention`` in each shard, for the scripts that end a task or run without its agent.

Both share one hash, so that a script reads them with one command. See lua/lib/failure_tasks.lua.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain

from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.retention import RUN_RETENTION

#: A script still reads the record after it has set the TTL, and on Redis 7.0 a key can expire meanwhile.
MIN_RETENTION_S = 1
#: Follows a workflow's name in the field of its retention.
RUNS = "runs"


def ending_fields(declared: Iterable[tuple[str, str, float | None]]) -> dict[str, str]:
    """Return the hash fields for each (capability, on_failure, retention). An empty value deletes its field."""
    fields: dict[str, str] = {}
    for capability, on_failure, retention in declared:
        fields |= {capability: on_failure, f"{capability} retention": "" if retention is None else _ms(retention)}
    return fields


def run_ending_fields(declared: Iterable[tuple[str, float]]) -> dict[str, str]:
    """Return the hash fields for each (versioned workflow name, retention). The default is not stored."""
    return {f"{name} {RUNS}": "" if retention == RUN_RETENTION else _ms(retention) for name, retention in declared}


def _ms(retention: float) -> str:
    return str(int(max(retention, MIN_RETENTION_S) * 1000))


class Endings:
    """The declarations of one mesh. ``fields`` are results of `ending_fields` or `run_ending_fields`."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def declare(self, fields: Mapping[str, str]) -> None:
        """Store the fields. Those of other capabilities stay."""
        # `stored` reads the first shard, so writing it last lets another agent finish an interrupted call.
        for shard in reversed(range(self._keys.shards)) if fields else ():
            await self._store.run("failure_hook_put", [self._keys.prefix(shard)], [*chain(*fields.items())])

    async def stored(self) -> dict[str, str]:
        return fields_of(await self._store.look("HGETALL", self._keys.failure_hooks))
