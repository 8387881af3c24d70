"""Searches the archive. Without an index, a search reads the first line of every object that may match."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import asdict

from streammesh.errors import ConfigError, InvalidPayload
from streammesh.inspection.paging import Found, Query
from streammesh.runs.archive.file_format import ArchivedHead, find_heads
from streammesh.store.storage.external_storage import ExternalStorage, RunQuery
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys


async def search_archive(
    storage: ExternalStorage, query: Query, on_damaged: Callable[[str, InvalidPayload], object], *, latest: bool = False
) -> AsyncIterator[ArchivedHead]:
    """Yield the archived runs that match. Only an indexed storage yields the newest first, and knows ``latest``."""
    if not query.states:
        return
    conditions = asdict(query.conditions)
    del conditions["error_type"]
    narrowed = RunQuery(
        states=[*map(str, query.states)],
        workflow=query.name.partition("@")[0],
        headers=[(name[7:], value) for name, value in zip(query.headers[::2], query.headers[1::2], strict=True)],
        prefix=query.prefix,
        since=query.since,
        until=query.before.partition(" ")[0].strip("~"),
        latest=latest,
        **conditions,
    )
    async for found in find_heads(storage, narrowed, on_damaged):
        id, fields = found.head.id, found.head.fields
        in_time = query.since <= query.position(id, fields) < query.before
        if in_time and id.startswith(query.prefix) and query.matches(fields):
            yield found


async def only_archived(store: Store, keys: Keys, query: Query, in_redis: Found, count: int) -> Found:
    """Return the archived runs that can be among the newest ``count`` matches, given the matches ``in_redis``.

    An ID stands for the run that it opens. If Redis has the ID, Redis decides, because a retry may have reopened it.
    """
    if store.external is None or not store.external.indexed:
        raise ConfigError(
            "a run list can include the archive only if STREAMMESH_STORAGE_URL names a database; with a directory or "
            f"S3, use `{command_line('archive ls')}`"
        )
    # The archive also has the finished runs that Redis has, so the search must not go further than the page.
    positions = sorted((query.position(id, fields) for id, fields in in_redis.items()), reverse=True)
    oldest, found = "".join(positions[count - 1 : count]), Found()
    runs = search_archive(store.external, query, lambda *_: None, latest=True)
    while len(found) < count:
        batch = [run for _ in range(min(count, 500)) if (run := await anext(runs, None))]
        kept = await store.commands(("EXISTS", keys.run(run.head.id)) for run in batch)
        for run in (run for run, exists in zip(batch, kept, strict=True) if not exists):
            fields = {name: run.head.fields[name] for name in (*query.fields, "status") if name in run.head.fields}
            found[run.head.id] = fields | {"from_archive": run.key}
        if not batch or query.position(batch[-1].head.id, batch[-1].head.fields) < oldest:
            break
    return found
