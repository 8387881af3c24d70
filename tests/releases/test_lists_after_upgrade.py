"""Lists show what an agent of 53baeb4f starts and finishes, although that agent knows no indexes."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.inspection.paging import Query
from streammesh.runs.bulk_actions import belongs_to_parent
from tests.cli.conftest import Cli
from tests.inspection.test_complete_lists import all_pages, sweep
from tests.releases.stored_meshes import NAMESPACE, restore
from tests.releases.test_running_releases import released_agent
from tests.support.eventually import eventually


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


@pytest.mark.parametrize("recording", ["02012eb2-1", "53baeb4f-3", "a1d1212c-3", "2e11b89d-3"])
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


@pytest.mark.full
async def test_run_lists_include_changes_made_by_a_running_0_2_agent(url: str, tmp_path: Path) -> None:
    async with Mesh.connect(url, namespace=NAMESPACE, shards=3) as mesh:
        with released_agent("53baeb4f", tmp_path / "release", url):
            for batch in range(3):
                parent = await mesh.start("parent", id=f"parent-{batch}")
                failing = await mesh.start("failing", id=f"failing-{batch}")
                parked = await mesh.start("parked", id=f"parked-{batch}", version=2)
                await parent.result(60)

                async def settled(handles: tuple = (failing, parked)) -> bool:
                    return [(await run.head()).state for run in handles] == ["failed", "parked"]

                await eventually(settled, timeout=60)
                await check_lists(mesh)
                await sweep(mesh)
                await check_lists(mesh)
        assert sum(counts.failed for counts in await mesh.runlist.by_workflow()) == 3
