"""Lists show the runs that earlier releases stored, although 0.1 and 0.2 wrote no indexes."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from streammesh import Mesh
from streammesh.inspection.paging import Query
from streammesh.runs.bulk_actions import belongs_to_parent
from tests.cli.conftest import Cli
from tests.inspection.test_complete_lists import all_pages, sweep
from tests.releases.stored_meshes import NAMESPACE, recordings, restore


async def check_lists(mesh: Mesh) -> None:
    keys = await mesh.store.command("KEYS", f"{{{NAMESPACE}*}}:run:*")
    states = {key.partition("}:run:")[2]: await mesh.store.command("HGET", key, "state") for key in keys}
    assert states
    for state in ("parked", "paused", "stuck", "succeeded", "failed", "cancelled"):
        listed = await all_pages(mesh.runs, state=state, limit=2)
        assert sorted(listed) == sorted(id for id in states if states[id] == state)


@pytest.fixture(autouse=True)
def _no_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Query, "batches", lambda *_: pytest.fail("the list scanned the records"))


async def test_runs_stored_by_an_earlier_release_are_listed_before_and_after_indexing(url: str) -> None:
    restore("53baeb4f-3", url)
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        await check_lists(mesh)
        await sweep(mesh)
        await check_lists(mesh)


@pytest.mark.parametrize("recording", recordings("meshes"))
async def test_end_time_and_error_filters_find_runs_ended_by_an_earlier_release(url: str, recording: str) -> None:
    recorded_at = datetime.fromtimestamp(restore(recording, url) / 1000 + 1, UTC)
    if recording.startswith("02012eb2"):
        await asyncio.to_thread(Cli(url, NAMESPACE).ok, "migrate", "--yes")
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        every = await mesh.runs(limit=1000)
        failed = [run.id for run in every if run.workflow == "failing"]
        children = [run for run in every if "parent" in run.fields]
        assert failed
        assert children
        assert all(map(belongs_to_parent, children))
        for _ in ("before a sweep", "after a sweep"):
            assert await all_pages(mesh.runs, error_type="ValueError", ended_until=recorded_at) == failed
            assert await all_pages(mesh.runs, ended_since=recorded_at) == []
            assert len(await all_pages(mesh.runs, top_level=True)) == len(every) - len(children)
            await sweep(mesh)
