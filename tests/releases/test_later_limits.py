"""Work that 0.7 stored above a limit that it did not have still finishes."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidPayload
from streammesh.sql.delivery import _start
from streammesh.sql.messages import OutboxMessage
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

VERSION = 2**60
agent = Agent("desk", gossip=False)
ticks = []


@agent.capability("tick")
async def tick() -> None:
    ticks.append(1)


@agent.workflow("child", version=VERSION)
async def child(run: Run) -> str:
    return await run.signal("go")


@agent.workflow("parent")
async def parent(run: Run) -> str:
    with suppress(InvalidPayload):
        await run.child("child", version=10**20, wait=False)
    return await run.child("child", id="child", version=VERSION)


async def write(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        async with working(mesh, agent):
            await mesh.start("parent", id="parent")
            await eventually(lambda: mesh.runs(state="parked", workflow="child"))
        await mesh.start("child", id="signalled", version=VERSION, signals=[("go", "x" * 1_000_000)] * 17)
        await mesh.schedule("often", task="tick", cron=",".join(map(str, [*range(60)] * 20)) + " * * * * *")
    sys.stdout.write(OutboxMessage.for_call("start", "child", {}, {"id": "row", "version": VERSION}).encode())


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_runs_schedules_and_outbox_rows_of_0_7_above_the_limits_finish(mesh, tmp_path):
    command = release_python(__file__, mesh.url, mesh.namespace)
    env = unpack_release("c2b8cee7", tmp_path / "release")
    row = await asyncio.to_thread(subprocess.check_output, command, env=env, text=True, timeout=120)
    await _start(mesh, OutboxMessage.decode(row), "")
    async with working(mesh, agent):
        for id in ("parent:child", "row"):
            await mesh.run(id).signal("go", "done")
        assert [await mesh.run(id).result(60) for id in ("parent", "row")] == ["done", "done"]
        assert len(await mesh.run("signalled").result(60)) == 1_000_000
        await eventually(lambda: ticks)


if __name__ == "__main__":
    asyncio.run(write(*sys.argv[1:]))
