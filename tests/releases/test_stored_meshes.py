"""Main finishes the work that each release left in a mesh."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

from streammesh import Mesh, Run
from streammesh.runs.replay import replay_every_prefix
from tests.cli.conftest import Cli
from tests.releases.release_code import HERE
from tests.releases.stored_app import make_agent
from tests.releases.stored_checks import check_lists, finish
from tests.releases.stored_meshes import NAMESPACE, restore
from tests.runs.shapes import Shape
from tests.runs.world import World

RECORDED = sorted(path.stem for path in (HERE / "meshes").glob("*.json"))


@pytest.mark.every_case
@pytest.mark.parametrize("name", RECORDED)
async def test_current_code_finishes_work_stored_by_each_release(name: str, url: str) -> None:
    recorded_at = restore(name, url)
    await asyncio.to_thread(Cli(url, NAMESPACE).ok, "migrate", "--yes")
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        await check_lists(mesh)
    await finish(url, recorded_at)


def test_journals_from_release_0_1_replay_when_truncated_after_any_record() -> None:
    keys = json.loads((HERE / "meshes" / "02012eb2-1.json").read_text(encoding="utf-8"))["keys"]
    workflows = make_agent("new").workflows
    journals = {key.removesuffix(":journal"): one["value"] for key, one in keys.items() if key.endswith(":journal")}
    assert len(journals) > 20
    for key, texts in journals.items():
        large = keys.get(f"{key}:large", {}).get("value", {})
        records = [json.loads(large.get(str(place), text)) for place, text in enumerate(texts)]
        name, version = records[0]["workflow"], records[0]["version"]
        if name != "unserved":
            workflow = workflows[name if version == 1 else f"{name}@{version}"]
            assert not replay_every_prefix(workflow, records, id=key.partition(":run:")[2]).remark


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="not applicable: the order was recorded with Python 3.11")
def test_asyncio_wait_keeps_the_old_result_order_for_a_journal_from_release_0_1() -> None:
    async def workflow(run: Run) -> list[list[int]]:
        orders = []
        for _ in range(3):
            await asyncio.gather(run.call("echo", v=0))
            await asyncio.wait_for(run.call("echo", v=0), 600)
            done, _pending = await asyncio.wait([asyncio.ensure_future(run.call("echo", v=n)) for n in (1, 2, 3, 4)])
            orders.append([task.result() for task in done])
        return orders

    world = World(Shape("order", workflow), ordered=True)
    del world.journal[0]["typed"]
    # As 02012eb2 computes it.
    assert world.run() == ("succeeded", [[2, 3, 4, 1], [4, 1, 2, 3], [1, 2, 3, 4]])


def test_manual_saga_rollback_raises_the_original_compensation_error_for_a_release_0_1_journal() -> None:
    async def refund() -> None:
        raise ValueError("card expired")

    async def workflow(run: Run) -> str:
        async with run.saga() as saga:
            saga.undo(lambda: refund())
            try:
                await saga.back()
            except ValueError as error:
                return str(error)
        return "refunded"

    world = World(Shape("back", workflow), ordered=True)
    del world.journal[0]["typed"]
    assert world.run() == ("succeeded", "card expired")
