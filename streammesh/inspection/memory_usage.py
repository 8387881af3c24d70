"""Measures what each capability and workflow stores in Redis, from counters and a few sampled records.

The cost grows with the number of names and shards, but not with the number of records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any, Literal

from streammesh.inspection.overview import MeshOverview
from streammesh.inspection.packing_savings import SampledJournal, mean_saving
from streammesh.inspection.runs.run_listing import MAX_WORKFLOWS, RunListing
from streammesh.inspection.server_memory import ServerMemory
from streammesh.runs.packing.packer import PACK_AFTER_S, Packer
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: `tasks` and `runs` have finished. `chunks` are what those have streamed.
Kind = Literal["tasks", "runs", "chunks", "dead", "waiting", "delayed", "open"]

DAY_S = 86400.0
#: Dead letters never expire, so a projection adds those of this many seconds.
DEAD_HORIZON_S = 7 * DAY_S
#: The window of the recent rate, and the shortest time that gives a rate.
RECENT_S, SHORTEST_S = 600.0, 30.0
#: Each name gets a few samples, and the largest users get many.
FEW_SAMPLES, MANY_SAMPLES, LARGEST = 4, 64, 8
#: How long chunks are kept at most after their work ends. lua/lib/chunks.lua has the same times.
_CHUNK_RETENTION_S = {"tasks": 3600.0, "runs": DAY_S}
#: Bytes for each entry of a hash table, by `ServerMemory.compact`.
_ENTRY_BYTES = {False: 40, True: 8}
#: The queries per script call, which bound the time for which Redis serves no other client.
_BATCH = {"stored": 200, "samples": 10, "journals": 10, "rate": 20}


@dataclass(frozen=True, slots=True)
class Rate:
    """Records per second, averaged over the last `seconds`. `per_second` is None if the work began too recently."""

    per_second: float | None = 0.0
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Usage:
    """The records of one kind and name in one shard. `size` is the mean bytes of a record, and `retention` its seconds.

    `rate` covers the retention, but at most a day, which evens out daily peaks. `expiring` tells whether the first
    records have expired. `set_by` is what sets the retention: `code`, `start`, `gateway`, or nothing.
    Packing frees `saving` bytes of the mean record after an hour, and has `saved` bytes of the stored records.
    """

    kind: Kind
    name: str
    shard: int
    count: float
    size: float
    retention: float = 0.0
    rate: Rate = Rate()
    recent: Rate = Rate()
    expiring: bool = False
    set_by: str = ""
    saving: float = 0.0
    saved: float = 0.0


@dataclass(frozen=True, slots=True)
class _Stock:
    """The counts of one kind and name in one shard. `query` is the name, or a workflow's versions."""

    kind: Kind
    query: str
    shard: int
    stored: int
    ended: int
    #: The stored runs that have succeeded, and those of them that are old enough to be packed.
    succeeded: int = 0
    old: int = 0


@dataclass(frozen=True, slots=True)
class _Means:
    """The means of some sampled records."""

    size: float
    retention: float
    chunks: float
    set_by: str
    #: The bytes that packing frees for each succeeded run.
    saving: float = 0.0


async def read_usage(store: Store, keys: Keys, servers: Sequence[ServerMemory]) -> tuple[list[Usage], bool]:
    """Return the usages of the mesh on `servers`, and whether they cover every capability and workflow."""
    capabilities, known = await MeshOverview(store, keys).page()
    versions: dict[str, list[str]] = {}
    for name in await RunListing(store, keys).workflows(agents=()):
        versions.setdefault(name.partition("@")[0], []).append(name)
    workflows = [" ".join(names) for names in versions.values()][:MAX_WORKFLOWS]
    reader = _UsageReader(store, keys, servers, packing=await Packer(store, keys).is_on())
    stocks = await reader.stocks(capabilities, workflows)
    # Shards hold the same kinds of records, so one shard's samples stand for all.
    fullest = {
        (stock.kind, stock.query): stock for stock in sorted(stocks, key=lambda stock: stock.stored or stock.ended)
    }
    samples = await reader.samples(fullest.values(), FEW_SAMPLES)
    stocks = [stock for stock in stocks if (stock.kind, stock.query) in samples]
    usages = await reader.usages(stocks, samples)
    weights = Counter[tuple[Kind, str]]()
    for stock, usage in zip(stocks, usages, strict=True):
        records = max(usage.count, (usage.rate.per_second or 0) * usage.retention)
        weights[stock.kind, stock.query] += int(records * (usage.size + samples[stock.kind, stock.query].chunks))
    largest = {key for key, _ in weights.most_common(LARGEST)}
    for key in largest:
        samples |= await reader.samples([fullest[key]], MANY_SAMPLES)
    again = [stock for stock in stocks if (stock.kind, stock.query) in largest]
    measured = dict(zip(stocks, usages, strict=True)) | dict(
        zip(again, await reader.usages(again, samples), strict=True)
    )
    chunks = [_chunks(usage, samples[stock.kind, stock.query].chunks) for stock, usage in measured.items()]
    return [*measured.values(), *filter(None, chunks)], known <= len(capabilities) and len(versions) <= MAX_WORKFLOWS


def _chunks(usage: Usage, size: float) -> Usage | None:
    """Derive the usage of chunks, whose retention has an upper limit, from that of their tasks or runs."""
    if not size or usage.kind not in _CHUNK_RETENTION_S:
        return None
    retention = min(_CHUNK_RETENTION_S[usage.kind], usage.retention or DAY_S)
    steady = (usage.rate.per_second or 0) * retention
    count = steady if usage.expiring else min(usage.count, steady or usage.count)
    return replace(usage, kind="chunks", count=count, size=size, retention=retention, set_by="", saving=0, saved=0)


class _UsageReader:
    """Runs the queries of lua/lib/memory_usage.lua."""

    def __init__(self, store: Store, keys: Keys, servers: Sequence[ServerMemory], *, packing: bool) -> None:
        self._packing = packing
        self._store = store
        self._keys = keys
        self._entry_bytes = {shard: _ENTRY_BYTES[server.compact] for server in servers for shard in server.shards}

    async def _ask(self, view: str, queries: Sequence[tuple[int, *tuple[object, ...]]]) -> list[Any]:
        """Run a query for each (shard, *arguments). The calls are sequential, so that other clients get their turn."""
        reads = [(self._keys.prefix(shard), (view, *map(str, words))) for shard, *words in queries]
        replies = []
        for start in range(0, len(reads), _BATCH[view]):
            replies += await self._store.read_together(reads[start : start + _BATCH[view]])
        return replies

    async def stocks(self, capabilities: Sequence[str], workflows: Sequence[str]) -> list[_Stock]:
        """Count the records of every kind, and omit the kinds that have never had any."""
        names: dict[Kind, Sequence[str]] = {"tasks": capabilities, "dead": capabilities, "waiting": capabilities}
        names |= {"runs": workflows, "open": workflows, "delayed": [""]}
        queries = [(shard, kind, name) for shard in self._entry_bytes for kind in names for name in names[kind]]
        replies = await self._ask("stored", queries)
        found = zip(queries, replies, strict=True)
        return [_Stock(kind, name, shard, *counts) for (shard, kind, name), counts in found if any(counts)]

    async def samples(self, stocks: Iterable[_Stock], most: int) -> dict[tuple[Kind, str], _Means]:
        """Sample each stock. A stock whose newest records have all expired has no sample."""
        listed = list(stocks)
        queries = [(stock.shard, stock.kind, stock.query, most, self._entry_bytes[stock.shard]) for stock in listed]
        found = {}
        for stock, rows in zip(listed, await self._ask("samples", queries), strict=True):
            if rows:
                sizes, retentions, chunks, setters = zip(*rows, strict=True)
                retention = round(fmean(retentions, sizes) / 1000)
                set_by = Counter(setters).most_common(1)[0][0]
                packs = self._packing and stock.succeeded and retention > PACK_AFTER_S
                saving = await self._saving(stock, most) if packs else 0.0
                found[stock.kind, stock.query] = _Means(fmean(sizes), retention, fmean(chunks), set_by, saving)
        return found

    async def _saving(self, stock: _Stock, most: int) -> float:
        (rows,) = await self._ask("journals", [(stock.shard, stock.query, most, self._entry_bytes[stock.shard])])
        return await mean_saving(self._store, self._keys, [SampledJournal(*row) for row in rows])

    async def usages(self, stocks: Sequence[_Stock], samples: dict[tuple[Kind, str], _Means]) -> list[Usage]:
        """Read the rates of the stocks that have some, and return a usage for each stock."""
        windows = {stock: _windows(stock.kind, samples[stock.kind, stock.query].retention) for stock in stocks}
        wanted = [(stock, window) for stock in stocks for window in set(windows[stock])]
        queries = [(stock.shard, stock.kind, stock.query, int(window * 1000)) for stock, window in wanted]
        replies = dict(zip(wanted, await self._ask("rate", queries), strict=True))
        return [
            _usage(stock, samples[stock.kind, stock.query], {w: replies[stock, w] for w in windows[stock]})
            for stock in stocks
        ]


def _windows(kind: Kind, retention: float) -> tuple[float, ...]:
    """Return the seconds that the rate and the recent rate cover. Unfinished work has no rates."""
    # The indexes forget a run with its record, while the counters of tasks have an interval of 30 seconds.
    window = {"runs": max(retention, 1), "tasks": max(retention, 60), "dead": DAY_S}.get(kind)
    return (min(window, DAY_S), min(window, RECENT_S)) if window else ()


def _usage(stock: _Stock, sample: _Means, replies: dict[float, list[int]]) -> Usage:
    """Combine the counts, the sample and the reply of the `rate` query for each window."""
    usage = Usage(stock.kind, stock.query.partition(" ")[0].partition("@")[0], stock.shard, stock.stored, sample.size)
    if not replies:
        return usage
    window = max(replies)
    rate, recent = (_rate(seconds, *replies[seconds][1:]) for seconds in (window, min(replies)))
    if stock.kind == "dead":
        return replace(usage, retention=DEAD_HORIZON_S, rate=rate, recent=recent)
    count: float = stock.stored
    if stock.kind == "tasks":
        added, steady = replies[window][0], (rate.per_second or 0) * sample.retention
        # The counters reach back a day. Beyond that, assume that the rate was the same.
        longer = sample.retention > window
        count = min(stock.ended, max(added, steady)) if longer else added * sample.retention / window
    expiring = stock.ended > 1.05 * count
    # If most runs fail, the size is that of a failed run, which may be smaller.
    saving = min(sample.saving, sample.size)
    return replace(
        usage,
        count=count,
        retention=sample.retention,
        rate=rate,
        recent=recent,
        expiring=expiring,
        set_by=sample.set_by,
        saving=saving * stock.succeeded / max(1, stock.stored),
        saved=saving * stock.old,
    )


def _rate(window: float, count: int, ms: int) -> Rate:
    seconds = ms / 1000
    return Rate(count / seconds, seconds) if seconds >= min(SHORTEST_S, window / 4) else Rate(None)
