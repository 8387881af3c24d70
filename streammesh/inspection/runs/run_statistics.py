"""Reads each workflow's lifetime counters: finished runs, their durations and failed local steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from streammesh.inspection.runs.run_listing import RunListing
from streammesh.store.lenient_replies import fields_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: Upper bounds of the duration buckets, in seconds. lua/lib/run_statistics.lua has the same bounds.
RUN_BOUNDS = (0.1, 0.5, 1, 5, 10, 30, 60, 300, 1800, 3600, 21600, 86400, 604800)
RUN_ENDS = ("succeeded", "failed", "cancelled")


async def run_totals(store: Store, keys: Keys, offered: Iterable[str] = ()) -> dict[str, Mapping[str, int]]:
    """Return the counters of each workflow, summed over its versions.

    The `offered` workflows are included before their first run, so that Prometheus sees their first failure as a rise.
    """
    names = {*await RunListing(store, keys).workflows(agents=()), *offered}
    targets = [(name, shard) for name in sorted(names) for shard in range(keys.shards)]
    replies = await store.commands([("HGETALL", f"{keys.prefix(shard)}tally:{name}") for name, shard in targets])
    found: dict[str, Counter[str]] = {}
    for (name, _), reply in zip(targets, replies, strict=True):
        counts = {field: whole(value) for field, value in fields_of(reply).items()}
        found.setdefault(name.partition("@")[0], Counter()).update(counts)
    return dict(found)
