"""Lists show what an agent of 53baeb4f starts and finishes, although that agent knows no indexes."""

from __future__ import annotations

from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.inspection.paging import Query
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


async def test_a_recorded_mesh_is_listed_before_and_after_a_sweep(url: str) -> None:
    restore("53baeb4f-3", url)
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        await check_lists(mesh)
        await sweep(mesh)
        await check_lists(mesh)


@pytest.mark.slow
async def test_lists_follow_a_running_agent_of_53baeb4f(url: str, tmp_path: Path) -> None:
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
