"""PostgreSQL as the storage: the rate of workflows beside a directory and DBOS, and searches as the archive grows.

Every write is fsynced, in Redis too. DBOS uses the same PostgreSQL server.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import psycopg

from ops.bench import timing_clients
from ops.bench.dbos_comparison import run_dbos
from ops.bench.figures import Figure
from ops.bench.process import Child, Server, quiet, until
from ops.bench.workload_size import Size
from streammesh import Mesh
from streammesh.runs.archive.file_format import key_of_ending
from streammesh.wire.keys import Keys
from streammesh.wire.times import iso
from tests.support.postgres import Postgres

DIRECTORY, DATABASE, DBOS = "directory", "PostgreSQL", "DBOS"
#: The runs start at even intervals in the year before this time.
END, SPAN = datetime(2030, 1, 1, tzinfo=UTC), timedelta(days=365)
#: The filters of a first page. Each has at least one match in the smaller archive. See `_run`.
SEARCHES: dict[str, dict[str, Any]] = {
    "no filter": {},
    "time, a month long ago": {"since": END - SPAN * 0.9, "until": END - SPAN * 0.8},
    "end time, a month long ago": {"ended_since": END - SPAN * 0.9, "ended_until": END - SPAN * 0.8},
    "workflow, 1 in 20": {"workflow": "flow-3"},
    "workflow, only the oldest tenth": {"workflow": "retired"},
    "state, 1 in 20": {"state": "failed"},
    "state, only the oldest 60 runs": {"state": "cancelled"},
    "header, 1 in 20": {"header": {"tenant": "t-3"}},
    "header, only the oldest 60 runs": {"header": {"campaign": "launch"}},
    "header, only the oldest tenth": {"header": {"plan": "legacy"}},
    "header, 5 runs": {"header": {"customer": "c-77"}},
    "prefix, 1 in 2": {"prefix": "claim-"},
    "prefix, a month long ago": {"prefix": "order-2029-02"},
    "prefix, a day": {"prefix": "order-2029-02-03"},
}


def _rates(storage: str, size: Size) -> tuple[float, float]:
    """Return the workflows per second until the last result, and until the last run is archived."""
    with Server() as server, ExitStack() as stack:
        server.client.config_set("appendfsync", "always")
        agent = Child("flows-agent", server.url, {}, env=os.environ | {"STREAMMESH_STORAGE_URL": storage})
        stack.callback(agent.kill)
        agent.ready().say("go")
        until(lambda: asyncio.run(timing_clients.ready(server.url)) == 1, 30.0, "the agent is ready", pause=0.1)
        client = server.child("flows", workflow="local", steps=1, count=2 * size.flows, at_once=256).ready()
        client.say("go")
        seconds, ended = client.hear(300.0)["seconds"], time.perf_counter()
        until(lambda: not server.client.exists(Keys("mesh").archive_queue()), 300.0, "the runs are archived")
        return 2 * size.flows / seconds, 2 * size.flows / (seconds + time.perf_counter() - ended)


def rates(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure one-step workflows with each storage, and DBOS if it is installed."""
    ended, archived = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    kinds = [DIRECTORY, DATABASE, *([DBOS] if find_spec("dbos") else [])]
    if DBOS not in kinds:
        say("history: without DBOS, which is not installed: pip install '/path/to/streammesh[bench]'")
    with Postgres(fsync=True) as postgres:
        for turn in range(size.rounds):
            for kind in reversed(kinds) if turn % 2 else kinds:
                say(f"history, round {turn + 1} of {size.rounds}: {kind}")
                quiet(size.patience)
                with TemporaryDirectory(prefix="streammesh-bench-") as folder:
                    url = Path(folder).as_uri() if kind == DIRECTORY else postgres.create_database()
                    if kind == DBOS:
                        seconds = run_dbos(url.replace("postgresql", "postgresql+psycopg"), size)["seconds"]
                        found = (size.dbos_flows / seconds,) * 2
                    else:
                        found = _rates(url, size)
                ended[kind].append(found[0])
                archived[kind].append(found[1])
    figures = []
    for other, least in ((DIRECTORY, 0.8), (DBOS, 2))[: len(kinds) - 1]:
        figures += [
            Figure.against("one-step workflows", "/s", ended[DATABASE], other, ended[other], least=least),
            Figure.shown("    until they are archived", "/s", archived[DATABASE], floor=other, floors=archived[other]),
        ]
    return figures


def _run(n: int, count: int) -> tuple[str, bytes]:
    """Return the key and content of the archived run ``n`` of ``count``."""
    started = END - SPAN * (1 - n / count)
    id, at = f"{'order' if n % 2 else 'claim'}-{started:%Y-%m-%d}-{n}", started.timestamp() * 1000
    head = {
        "capability": "retired" if n < count // 10 else f"flow-{n % 20}",
        "state": "cancelled" if n < 60 else "succeeded" if n % 20 else "failed",
        "started_at": iso(at),
        "finished_at": iso(at + 5000),
        "header.tenant": f"t-{n % 20}",
        "header.plan": "legacy" if n < count // 10 else "current",
        "header.customer": f"c-{n % (count // 5)}",
        **({"header.campaign": "launch"} if n < 60 else {}),
    }
    start = {"what": "start", "input": {"order": n, "note": "x" * 200}}
    lines = [{"run": id, "life": "a", "records": 1, "head": head}, {"run": id, "life": "a", "seq": 0, "record": start}]
    return key_of_ending(id, "a", ""), "".join(
        json.dumps(line, separators=(",", ":")) + "\n" for line in lines
    ).encode()


async def _fill(mesh: Mesh, url: str, count: int) -> None:
    storage = mesh.store.external
    assert storage is not None
    for start in range(0, count, 200):
        numbers = range(start, min(count, start + 200))
        await asyncio.gather(*(storage.put(*_run(n, count), replace=False) for n in numbers))
    # Autovacuum would do this within a minute.
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
        await connection.execute("ANALYZE")


async def _search(redis_url: str, urls: list[str], size: Size, say: Callable[[str], None]) -> list[Figure]:
    small, large = (Mesh.connect(redis_url, namespace=f"mesh-{n}", storage=url) for n, url in enumerate(urls))

    async def first_page(mesh: Mesh, filters: dict[str, Any]) -> float:
        began = time.perf_counter()
        await mesh.runs(include_archive=True, **filters)
        return (time.perf_counter() - began) * 1000

    async with small, large:
        for mesh, url, count in zip((small, large), urls, size.archived, strict=True):
            say(f"archive-search: archiving {count:,} runs")
            await _fill(mesh, url, count)
        figures = []
        for name, filters in SEARCHES.items():
            pairs = [
                (await first_page(small, filters), await first_page(large, filters)) for _ in range(7 * size.rounds)
            ]
            floors, values = (
                [median(times[n : n + 7]) for n in range(0, len(times), 7)] for times in zip(*pairs, strict=True)
            )
            figures.append(Figure.against(name, "ms", values, f"{size.archived[0]:,} runs", floors, most=3))
    return figures


def searches(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Time the first page of ``mesh.runs(include_archive=True)`` in a small and in a large archive."""
    with Postgres() as postgres, Server() as server:
        return asyncio.run(_search(server.url, [postgres.create_database() for _ in size.archived], size, say))
