"""The runs that a client of 0.7 has cancelled in their queue are still open, and finish."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle
from tests.releases.release_code import release_python, unpack_release

IDS = ("queued", "paused", "twice")


async def cancel_in_queue(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        for id in IDS:
            run = await mesh.start("order", id=id)
            if id == "paused":
                await run.pause()
            await run.cancel()


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_runs_that_0_7_cancelled_in_their_queue_finish(mesh, tmp_path):
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.signal("delivered")

    command, env = (
        release_python(__file__, mesh.url, mesh.namespace),
        unpack_release("c2b8cee7", tmp_path / "old"),
    )
    await asyncio.to_thread(subprocess.run, command, env=env, check=True, timeout=120)
    assert [(await mesh.run(id).head()).state for id in IDS] == ["queued", "paused", "queued"]
    await mesh.run("twice").cancel()
    assert (await mesh.run("twice").head()).state == "cancelled"
    await mesh.run("paused").resume()
    await run_until_idle(mesh, agent)
    assert [(await mesh.run(id).head()).state for id in IDS] == ["cancelled"] * 3


if __name__ == "__main__":
    asyncio.run(cancel_in_queue(*sys.argv[1:]))
