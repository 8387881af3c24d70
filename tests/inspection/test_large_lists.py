"""Lists of 1,000 open runs behind 100,000 finished ones."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.inspection.paging import Query
from tests.inspection.test_complete_lists import all_pages, sweep
from tests.support.servers import Server
from tests.support.topologies import Cluster, ask

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: Workflow and version, state, tenant and start time, by run ID.
Runs = dict[str, tuple[str, str, str, str]]


async def add_runs(mesh: Mesh, runs: Runs, word: str, numbers: range) -> None:
    """Start runs with the real scripts. Those named `done` are terminated, and the others stay open."""
    for first in range(0, len(numbers), 1000):
        batch = {f"{word}-{n}": (f"order@{n % 2 + 1}", f"t{n % 5}") for n in numbers[first : first + 1000]}
        for shard in range(mesh.keys.shards):
            ids = [id for id in batch if mesh.keys.shard_of(id) == shard]
            arguments: list[Any] = [len(ids)]
            for id in ids:
                name, tenant = batch[id]
                arguments += (id, *name.split("@"), "{}", "fail", 0, 2, "header.tenant", tenant, "begins", "+86400000")
            await mesh.store.run("run_start", [mesh.keys.prefix(shard)], arguments)
        verb, state = ("terminate", "cancelled") if word == "done" else ("pause", "paused")
        changed = [id for id in batch if word == "done" or id.endswith("77")]
        digest = mesh.store.script("run_act").digest
        for shard in range(mesh.keys.shards):
            # Loads the script on the shard's server.
            await mesh.store.run("run_act", [mesh.keys.prefix(shard)], ["missing", verb, "test"])
        await mesh.store.commands(
            ("EVALSHA", digest, 1, mesh.keys.prefix(mesh.keys.shard_of(id)), id, verb, "test", 86_400_000)
            for id in changed
        )
        times = await mesh.store.commands(("HGET", mesh.keys.run(id), "started_at") for id in batch)
        done = set(changed)
        for (id, (name, tenant)), at in zip(batch.items(), times, strict=True):
            runs[id] = name, state if id in done else "parked", tenant, at


def filters_for(runs: Runs) -> list[dict[str, Any]]:
    early = datetime.fromisoformat(runs["done-2000"][3])
    return [
        {"state": "open"},
        {"state": "parked", "workflow": "order@1"},
        {"state": "paused"},
        {"state": "failed"},
        {"state": "cancelled", "workflow": "order@2", "header": {"tenant": "t1"}},
        {"state": "open", "header": {"tenant": "t3"}},
        {"header": {"tenant": "nobody"}},
        {"prefix": "open-"},
        {"state": "open", "prefix": "open-7"},
        {"until": early},
        {"since": early, "until": datetime.fromisoformat(runs["done-5000"][3])},
        {},
    ]


def expected(runs: Runs, filters: dict[str, Any]) -> list[str]:
    states = {None: None, "open": ("parked", "paused")}.get(filters.get("state"), (filters.get("state"),))
    ids = [
        id
        for id, (name, state, tenant, at) in runs.items()
        if (states is None or state in states)
        and filters.get("workflow", name) == name
        and filters.get("header", {"tenant": tenant}) == {"tenant": tenant}
        and id.startswith(filters.get("prefix", ""))
        and ("since" not in filters or filters["since"] <= datetime.fromisoformat(at))
        and ("until" not in filters or datetime.fromisoformat(at) < filters["until"])
    ]
    return sorted(ids, key=lambda id: (runs[id][3], id), reverse=True)


async def page_cost(mesh: Mesh, servers: list[Server], filters: dict[str, Any]) -> int:
    """Return the number of commands that a first page takes, including those inside scripts."""
    # The first call may have to load the script.
    await mesh.runs(**filters)
    for server in servers:
        ask(server, "CONFIG", "RESETSTAT")
    await mesh.runs(**filters)
    stats = "".join(ask(server, "INFO", "commandstats") for server in servers)
    return sum(map(int, re.findall(r":calls=(\d+)", stats)))


@pytest.fixture(params=["server", "cluster"])
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server | Cluster]:
    if request.param == "server":
        server = request.getfixturevalue("server")
        yield server
        server.clear()
    else:
        # The shared cluster would fail over if a busy machine stalled a node for a second.
        with Cluster("valkey", tmp_path / "nodes", replicas=0, timeout=60_000) as cluster:
            yield cluster


async def test_run_list_stays_correct_and_page_cost_at_most_doubles_from_11000_to_101000_runs(
    host: Server | Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Query, "batches", lambda *_: pytest.fail("the list scanned the records"))
    servers = [host.owner(slot) for slot in (0, 8000, 16000)] if isinstance(host, Cluster) else [host]
    runs: Runs = {}
    async with Mesh.connect(host.scratch, namespace=namespace, shards=len(servers)) as mesh:
        await sweep(mesh)
        await add_runs(mesh, runs, "open", range(1000))
        await add_runs(mesh, runs, "done", range(10_000))
        queries = filters_for(runs)
        before = [await page_cost(mesh, servers, filters) for filters in queries]
        await add_runs(mesh, runs, "done", range(10_000, 100_000))
        for filters, small in zip(queries, before, strict=True):
            assert 0 < await page_cost(mesh, servers, filters) <= 2 * small, filters
            assert await all_pages(mesh.runs, limit=5000, **filters) == expected(runs, filters), filters
        assert await all_pages(mesh.runs, state="open") == expected(runs, {"state": "open"})
