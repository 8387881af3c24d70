"""All records of one kind, page by page: for acts on everything that matches, where a list would be bounded."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

from streammesh.store.lenient_replies import list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def matching(
    store: Store, keys: Keys, kind: str, names: Sequence[str], fits: Callable[[Mapping[str, Any]], bool]
) -> AsyncIterator[list[tuple[str, dict[str, str]]]]:
    """Id and the fields ``names`` of each task or run (``kind``) that ``fits``, in no order, some at a time.

    The server does other work between two pages. ``fits`` gets a mapping that is empty where a key is no record.
    """
    for shard in range(keys.shards):
        prefix, cursor, had = f"{keys.prefix(shard)}{kind}:", "0", set[str]()
        while True:
            cursor, found = await store.command("SCAN", cursor, "MATCH", f"{prefix}*", "COUNT", 1000)
            replies = await store.commands([("HMGET", key, *names) for key in found])
            page = []
            for key, reply in zip(found, replies, strict=True):
                record = dict(zip(names, list_of(reply), strict=False))
                if key not in had and fits(record):
                    had.add(key)
                    page.append((key.removeprefix(prefix), {name: text for name, text in record.items() if text}))
            yield page
            if cursor == "0":
                break
