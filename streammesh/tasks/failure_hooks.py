"""Stores the ``on_failure`` declarations in each shard, where the script that ends a task reads them."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


class FailureHooks:
    """The hooks of one mesh. ``hooks`` maps a capability to that of its failure tasks, or to '' if it has none."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def declare(self, hooks: Mapping[str, str]) -> None:
        """Store the hooks. Those of other capabilities stay."""
        # `changed` reads the first shard, so writing it last lets another agent finish an interrupted call.
        for shard in reversed(range(self._keys.shards)) if hooks else ():
            await self._store.run("failure_hook_put", [self._keys.prefix(shard)], [*chain(*hooks.items())])

    async def changed(self, hooks: Mapping[str, str]) -> dict[str, str]:
        """Return those of ``hooks`` that differ from the stored ones."""
        stored = fields_of(await self._store.look("HGETALL", self._keys.failure_hooks)) if hooks else {}
        return {capability: hook for capability, hook in hooks.items() if stored.get(capability, "") != hook}
