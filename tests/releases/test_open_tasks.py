"""The cancelled and forwarded tasks that a killed agent of 0.7 has left all finish."""

import asyncio
import signal
import subprocess
import sys

import pytest
from tenacity import Retrying, stop_after_attempt

from streammesh import Agent, Mesh, TaskContext, __version__
from streammesh.errors import TaskCancelled, TaskDead
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually


def make_agent(*, exports: bool) -> Agent:
    agent = Agent("exporter" if exports else "other", slots=16, gossip=False)
    agent.limit("model", concurrency=8)

    @agent.capability("answer", limits=["model"], retry=Retrying(stop=stop_after_attempt(4)))
    async def answer(ctx: TaskContext) -> None:
        if __version__ == "0.7.0" and ctx.attempt == 3:
            await asyncio.Event().wait()
        raise OSError("down")

    async def export() -> None:
        await asyncio.Event().wait()

    if exports:
        agent.capability("export")(export)
        agent.capability("limited", limits=["model"])(export)
    return agent


async def let_time_pass(mesh: Mesh, agent: str) -> None:
    """Make the dead agent's inboxes and its limited task a minute old."""
    keys, command = mesh.keys, mesh.store.command
    for entry, *_ in await command("XPENDING", keys.tasks("limited"), "agents", "-", "+", 9, agent):
        await command("XCLAIM", keys.tasks("limited"), "agents", agent, 0, entry, "IDLE", 60_000, "JUSTID")
    for shard in range(keys.shards):
        await command("ZADD", f"{keys.prefix(shard)}inboxes", 0, agent)


@pytest.mark.costly
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_tasks_of_a_killed_agent_of_0_7_finish(mesh, tmp_path):
    first, second, third = [id for n in range(99) if mesh.keys.shard_of(id := f"t{n}")][:3]

    async def ready():
        return [peer for peer in await mesh.agents() if peer.state == "ready"]

    async def are_running():
        work = {first: "1", mesh.keys.work_of(second): "1", mesh.keys.work_of(third): "3", affine.id: "1"}
        read = [await mesh.store.command("HMGET", mesh.keys.task(id), "state", "attempt") for id in work]
        noted = await mesh.store.command("HEXISTS", mesh.keys.task(second), "proxy")
        return noted and read == [["running", attempt] for attempt in work.values()]

    command = release_python(__file__, mesh.url, mesh.namespace)
    with subprocess.Popen(command, env=unpack_release("c2b8cee7", tmp_path / "release")) as old:
        try:
            (dead,) = await eventually(ready, 120)
            addressed = await mesh.enqueue("export", id=first, to=dead.id)
            affine = await mesh.enqueue("export", affinity="customer-1")
            forwarded = await mesh.enqueue("limited", id=second)
            failing = await mesh.enqueue("answer", id=third)
            await eventually(are_running)
        finally:
            old.send_signal(signal.SIGKILL)
    cancelled = [addressed, affine, forwarded]
    for task in cancelled:
        await task.cancel()
    await mesh.task(mesh.keys.work_of(second)).cancel()
    await mesh.registry.evict(dead.id)
    await let_time_pass(mesh, dead.id)
    async with working(mesh, make_agent(exports=False)):
        for task in cancelled:
            with pytest.raises(TaskCancelled):
                await task.result(30)
        with pytest.raises(TaskDead) as raised:
            await failing.result(30)
    assert raised.value.attempts == 5, "four failures and a death"


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, make_agent(exports=True)):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
