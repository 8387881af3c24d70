"""An activation is freed when it ends, because garbage collection would take a fifth of a short run's time."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.runs.engine.execution import Execution
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]


@pytest.fixture
def no_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collector")
async def test_parked_or_finished_run_leaves_no_reference_cycles(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("a")

    @agent.workflow("waits")
    async def waits(run: Run) -> object:
        await run.step(abs, -1)
        return await run.signal("go", timeout=60)

    def is_freed() -> bool:
        return not any(type(one) is Execution and one.id == run.id for one in gc.get_objects())

    async def is_parked() -> bool:
        return (await run.head()).state == "parked"

    await serve(agent)
    run = await mesh.start(waits)
    await eventually(is_parked)
    await eventually(is_freed)
    await run.signal("go", 1)
    assert await run.result(timeout=10) == 1
    await eventually(is_freed)
