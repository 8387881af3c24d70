"""Runs of 0.7 finish, although they have compensated during a sibling's work, or interrupted an update's work."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import UpdateFailed
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.library import waits_for

agent = Agent("shop", gossip=False)


@agent.capability("echo")
def echo(text: str) -> str:
    return text


@agent.workflow("pay")
async def pay(run: Run) -> None:
    await run.signal("paid")


async def reserve(run: Run) -> None:
    await run.signal("sold out")
    raise ValueError("sold out")


async def in_group(*works) -> None:
    async with asyncio.TaskGroup() as group:
        for work in works:
            group.create_task(work)


@agent.workflow("buy")
async def buy(run: Run, gathers: bool, calls: bool) -> list[str]:
    log = []

    async def refund() -> None:
        log.append(await run.call(echo, text="refund") if calls else "refund")
        await run.signal("go")

    with suppress(ValueError, ExceptionGroup):
        async with run.saga() as saga:
            saga.undo(echo, text="release")
            saga.undo(refund)
            await (asyncio.gather if gathers else in_group)(run.child("pay", id="pay"), reserve(run))
    return log


@agent.workflow("wallet")
async def wallet(run: Run, month: int = 0) -> int:
    @run.update("top-up")
    async def top_up() -> None:
        await run.call(echo, text="charge")
        await run.signal("receipt")

    if month:
        return month
    await run.signal("new month")
    try:
        return run.continue_as_new(month=1)
    finally:
        await run.signal("go")


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        await asyncio.Event().wait()


async def kill(mesh, process):
    process.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)


@pytest.mark.costly
@pytest.mark.full
async def test_runs_that_a_killed_agent_of_0_7_left_in_their_cleanup_finish_without_a_wait(mesh, tmp_path):
    orders = [
        await mesh.start("buy", gathers=gathers, calls=calls) for gathers in (True, False) for calls in (True, False)
    ]
    later, account = await mesh.start("buy", gathers=False, calls=True), await mesh.start("wallet")
    answer = asyncio.create_task(account.update("top-up", timeout=120))
    env = unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(release_python(__file__, mesh.url, mesh.namespace), env=env) as old:
        try:
            await eventually(mesh.agents, 120)
            for run in orders:
                await run.signal("sold out")
            for run in orders:
                await waits_for(run, "go")
            await waits_for(later, "sold out")
            await waits_for(account, "new month", "receipt")
            await account.signal("new month")
            await waits_for(account, "go", "receipt")
        finally:
            await kill(mesh, old)
    await later.signal("sold out")
    for run in (*orders, later, account):
        await run.signal("go")
    await run_until_idle(mesh, agent, timers=False, replay_every_step=True)
    assert [await run.result(0) for run in (*orders, later, account)] == [["refund"]] * 5 + [1]
    waited = ["timer" in [record["what"] for record in await run.history()] for run in (*orders, later)]
    assert waited == [False] * 4 + [True]
    with pytest.raises(UpdateFailed):
        await answer


@pytest.mark.full
async def test_the_wait_for_a_sibling_survives_a_killed_agent(mesh):
    run = await mesh.start("buy", gathers=True, calls=True)
    await run.signal("sold out")
    with subprocess.Popen([sys.executable, "-m", __name__, mesh.url, mesh.namespace]) as first:
        try:
            await eventually(mesh.agents, 120)
            await waits_for(run)
        finally:
            await kill(mesh, first)
    await run.signal("go")
    await run_until_idle(mesh, agent, timers=False)
    assert "call" not in [record["what"] for record in await run.history()]
    await mesh.run(f"{run.id}:pay").signal("paid")
    await run_until_idle(mesh, agent, timers=False)
    assert await run.result(0) == ["refund"]


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_sagas_and_updates

    asyncio.run(test_sagas_and_updates.serve(*sys.argv[1:]))
