"""The work that a run of 0.7 has left open passes on the run's headers."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Message, Run, TaskContext
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

old = Agent("old", gossip=False)
HEADERS = {"tenant": "acme"}


@old.capability("headers")
async def headers(context: TaskContext) -> dict:
    return dict(context.headers)


@old.workflow("case")
async def case(run: Run) -> list:
    return await asyncio.gather(run.auction("later", {}, bidders=[], fallback="queue"), answers(run))


async def answers(run: Run) -> list:
    return [answer for _, answer in (await run.collect("later", roles=["new"])).responses]


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_an_open_auction_and_collection_of_0_7_pass_on_their_headers(mesh, tmp_path):
    new = Agent("new")

    @new.capability("later")
    async def later(context: TaskContext) -> dict:
        return await context.mesh.call("headers")

    @new.on("later")
    async def on_later(run: Run, message: Message) -> dict:
        return await run.call("headers")

    async def waits():
        return len(await mesh.tasks("queued", header=HEADERS)) == 2

    run = await mesh.start("case", headers=HEADERS)
    command, env = release_python(__file__, mesh.url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(command, env=env) as process:
        try:
            await eventually(waits, 120)
        finally:
            process.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)
    async with working(mesh, old, new):
        assert await run.result(60) == [HEADERS, [HEADERS]]


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, old):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
