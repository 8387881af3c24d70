"""Following a task list's cursor scans once, and each page still shows what matches when it is read."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.inspection import task_listing
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.paging import Query
from streammesh.inspection.task_listing import TaskListing
from streammesh.tasks.record import TaskState
from tests.cli.conftest import Cli
from tests.inspection.test_complete_lists import all_pages
from tests.support.eventually import eventually

pytestmark = [pytest.mark.leaves_work, pytest.mark.parametrize("mesh", [1, 4], indirect=True)]


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> list[Query]:
    started, batches = [], Query.batches

    def counted(query: Query, *arguments: Any) -> Any:
        started.append(query)
        return batches(query, *arguments)

    monkeypatch.setattr(Query, "batches", counted)
    return started


async def add(mesh: Mesh, capability: str, ids: list[str]) -> None:
    """Enqueue tasks, and wait until their millisecond has passed."""
    await mesh.enqueue_many(capability, [{}] * len(ids), ids=ids)
    await asyncio.sleep(0.002)


@pytest.mark.parametrize("filters", [{}, {"state": "queued", "capability": "mail"}, {"prefix": "m"}])
async def test_all_pages_together_read_each_task_about_twice(
    mesh: Mesh, scans: list[Query], monkeypatch: pytest.MonkeyPatch, filters: dict[str, str]
) -> None:
    ids = [f"m{n}" for n in range(300)]
    await add(mesh, "mail", ids)
    reads, commands = [], type(mesh.store).commands

    async def counted(store: Any, batch: Any, **options: Any) -> Any:
        reads.extend(batch)
        return await commands(store, batch, **options)

    monkeypatch.setattr(type(mesh.store), "commands", counted)
    assert sorted(await all_pages(mesh.tasks, limit=20, **filters)) == sorted(ids)
    assert len(scans) == 1
    assert len(reads) < 2.2 * len(ids)


@pytest.mark.parametrize("seed", range(4))
async def test_page_equals_that_of_a_new_client_while_tasks_change(mesh: Mesh, scans: list[Query], seed: int) -> None:
    chance = random.Random(seed)
    ids = [f"{chance.choice('ab')}{n}" for n in range(160)]
    for first in range(0, len(ids), 20):
        await add(mesh, chance.choice(["mail", "mail", "report"]), ids[first : first + 20])
    await mesh.queue.cancel(ids[::3], by="ada")
    states = states_of([None, "cancelled", "open", "cancelled"][seed], TaskState)
    capability, prefix = [(None, None), (None, None), ("mail", None), (None, "a")][seed]
    cursor, pages = None, 0
    while cursor or not pages:
        options = {"prefix": prefix, "cursor": cursor, "fill": True}
        limit = chance.randint(1, 8)
        page = await mesh.tasklist.tasks(states, capability, limit, **options)
        if cursor:
            fresh = await TaskListing(mesh.store, mesh.keys).tasks(states, capability, limit, **options)
            assert page == fresh
            scans.pop()
        cursor, pages = page.cursor, pages + 1
        await mesh.queue.cancel(chance.sample(ids, 4), by="ada")
        await mesh.queue.retry(chance.sample(ids, 3))
        expired, reused = chance.sample(ids, 2)
        for id in (expired, reused):
            await mesh.queue.cancel([id], by="ada")
            await mesh.store.command("DEL", mesh.keys.task(id))
        await add(mesh, "mail", [reused, f"a-new{pages}"])
    assert pages > 3
    assert len(scans) == 1


async def test_task_that_arrives_during_the_scan_is_not_skipped(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    await add(mesh, "mail", ["t-old"])
    batches = Query.batches

    async def missing_one(query: Query, *arguments: Any) -> Any:
        monkeypatch.setattr(Query, "batches", batches)
        await add(mesh, "mail", ["t-missed"])
        await add(mesh, "mail", ["t-seen"])
        async for batch in batches(query, *arguments):
            yield {id: record for id, record in batch.items() if id != "t-missed"}

    monkeypatch.setattr(Query, "batches", missing_one)
    assert await all_pages(mesh.tasks, prefix="t-", limit=1) == ["t-seen", "t-missed", "t-old"]


async def test_cursor_can_be_used_again_and_with_other_filters(mesh: Mesh) -> None:
    await add(mesh, "report", ["t-1"])
    between = datetime.now(UTC)
    await asyncio.sleep(0.002)
    for id in ("t-2", "t-3", "t-4"):
        await add(mesh, "mail", [id])

    async def second_page(first: dict[str, Any], **then: Any) -> list[str]:
        cursor = (await mesh.tasks(prefix="t-", limit=1, **first)).cursor
        pages = [await mesh.tasks(prefix="t-", cursor=cursor, **then) for _ in range(2)]
        assert pages[0] == pages[1]
        return [record.id for record in pages[0]]

    assert await second_page({"capability": "mail"}) == ["t-3", "t-2", "t-1"]
    assert await second_page({}, capability="report") == ["t-1"]
    assert await second_page({}, since=between) == ["t-3", "t-2"]
    assert await second_page({"since": between}, since=between - timedelta(days=1)) == ["t-3", "t-2", "t-1"]
    assert await second_page({}, until=between) == ["t-1"]


async def test_client_forgets_the_scans_of_abandoned_lists(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    await add(mesh, "mail", [f"t-{n}" for n in range(30)])
    for limit in range(1, 25):
        await mesh.tasks(prefix="t-", limit=limit)
    assert len(mesh.tasklist._kept) == task_listing.MAX_KEPT
    monkeypatch.setattr(task_listing, "KEPT_S", 0.01)
    listing = TaskListing(mesh.store, mesh.keys)
    await listing.tasks(set(TaskState), limit=1, prefix="t-")
    assert listing._kept
    await eventually(lambda: not listing._kept)


async def test_cancel_by_header_scans_only_until_the_index_is_complete(mesh: Mesh, scans: list[Query]) -> None:
    ids = [f"a{n}" for n in range(1200)]
    await mesh.enqueue_many("mail", [{}] * len(ids), ids=ids, headers={"customer": "ada"})
    await mesh.enqueue("mail", id="other", headers={"customer": "bob"})
    await mesh.enqueue("store", id="stored", headers={"customer": "ada"})
    await mesh.task(ids.pop()).cancel()
    cli, words = Cli(mesh.url, mesh.namespace), ["task", "cancel", "-c", "mail", "--header", "customer=ada"]
    for _ in range(2):
        assert sorted((await asyncio.to_thread(cli.ok, *words, "--dry-run")).out.split()) == sorted(ids)
        assert len(scans) == 1
        for shard in range(mesh.keys.shards):
            while not await mesh.store.command("HGET", f"{mesh.keys.prefix(shard)}tally:~index", "scanned"):
                await sweep_indexes(mesh.store, mesh.keys, shard, 0)
