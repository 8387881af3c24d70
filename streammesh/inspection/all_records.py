"""Scans all task or run records, for the searches that no index serves."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

from streammesh.store.lenient_replies import list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def matching(
    store: Store,
    keys: Keys,
    kind: str,
    names: Sequence[str],
    matches: Callable[[Mapping[str, Any]], bool],
    id_prefix: str = "",
) -> AsyncIterator[list[tuple[str, dict[str, str]]]]:
    """Yield the ID and the fields `names` of each matching `task` or `run`, in unordered batches.

    The scan is paged so that it does not block Redis. `matches` receives an empty mapping if a key has the wrong type.
    """
    for shard in range(keys.shards):
        prefix, cursor, seen = f"{keys.prefix(shard)}{kind}:", "0", set[str]()
        while True:
            cursor, found = await store.command("SCAN", cursor, "MATCH", f"{prefix}{id_prefix}*", "COUNT", 1000)
            replies = await store.commands([("HMGET", key, *names) for key in found])
            page = []
            for key, reply in zip(found, replies, strict=True):
                record = dict(zip(names, list_of(reply), strict=False))
                if key not in seen and matches(record):
                    seen.add(key)
                    page.append((key.removeprefix(prefix), {name: text for name, text in record.items() if text}))
            yield page
            if cursor == "0":
                break
