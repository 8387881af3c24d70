"""Work that 0.7 accepted with options that are now errors still finishes."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Run, Unique
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

agent = Agent("desk", gossip=False)


@agent.capability("ticket")
def ticket(title: str, priority: str = "low") -> list:
    return [title, priority]


@agent.workflow("note")
async def note(run: Run, id: str = "none") -> str:
    return id


@agent.workflow("case")
async def case(run: Run, delay: int = 0) -> list:
    before = [await run.call("ticket", title="a", debounce=0.001), await run.call("ticket", title="b", priority="high")]
    child = await run.child("note", id="a")
    await run.signal("go")
    return [delay, child, *(each[:2] for each in (*before, await run.call("ticket", title="c", unique=Unique())))]


async def write(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.schedule("daily", task="ticket", every=86_400, input={"title": "d"}, unique=Unique())
        await mesh.enqueue("ticket", title="e", priority="high", id="queued", delay=3600)
        await mesh.start("case", id="case", delay=0.001)
        async with working(mesh, agent):
            await asyncio.Event().wait()


@pytest.mark.costly
@pytest.mark.full
async def test_the_runs_tasks_and_schedules_of_a_killed_agent_of_0_7_finish(mesh, tmp_path):
    async def is_parked():
        return await mesh.store.command("HMGET", mesh.keys.run("case"), "state", "waits") == ["parked", '["go"]']

    command = release_python(__file__, mesh.url, mesh.namespace)
    with subprocess.Popen(command, env=unpack_release("c2b8cee7", tmp_path / "release")) as old:
        try:
            await eventually(is_parked, 120)
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)
    run = mesh.run("case")
    assert replay(agent.workflows["case"], await run.history(), id=run.id, keys=mesh.keys).asks == ()
    await run.signal("go")
    occurrence = await (schedule := await mesh.schedule("daily")).run_now()
    await schedule.remove()
    await run_until_idle(mesh, agent, timers=False)
    assert (await mesh.task(occurrence).result(0))[0] == "d"
    await run_until_idle(mesh, agent, timers=True)
    assert (await mesh.task("queued").result(0))[:2] == ["e", "low"]
    assert (await run.result(0))[:4] == [0, "none", ["a", "low"], ["b", "low"]]


if __name__ == "__main__":
    from tests.releases import test_call_options

    asyncio.run(test_call_options.write(*sys.argv[1:]))
