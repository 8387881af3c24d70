"""Agents of 0.7 handle work that has inherited headers, hops and a budget, and what they leave open finishes."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Message, Run, TaskContext, injected
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

old = Agent("old", gossip=False)
HEADERS = {"tenant": "acme"}


@old.capability("headers")
async def headers(context: TaskContext) -> dict:
    return dict(context.headers)


@old.capability("forward", retries=0)
async def forward(context: TaskContext) -> dict:
    return await context.mesh.call("headers", {}, headers=context.headers)


@old.on("forward")
async def on_forward(message: Message) -> dict:
    forwarded = await message.mesh.call("headers", {}, headers=message.headers)
    return {name: value for name, value in forwarded.items() if name != "vote"}


@old.workflow("case")
async def case(run: Run) -> list:
    return await asyncio.gather(run.auction("later", {}, bidders=[], fallback="queue"), answers(run))


async def answers(run: Run) -> list:
    return [answer for _, answer in (await run.collect("later", roles=["new"])).responses]


async def start_work(mesh: Mesh = injected) -> list:
    collected = [await mesh.collect("forward", roles=roles) for roles in (["old"], None)]
    return [
        await mesh.call("forward"),
        await (await mesh.auction("forward", {}, window=30)).result(),
        await mesh.request("forward"),
        *(answers.responses[0][1] for answers in collected),
    ]


@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_rollout(mesh, tmp_path):
    new, starter = Agent("new"), Agent("starter")

    @starter.workflow("stepping")
    async def stepping(run: Run) -> list:
        return await run.step(start_work)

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
            async with working(mesh, starter):
                # An agent of 0.7 gives no headers to the handler that answers a collection among processes.
                assert await (await mesh.start("stepping", headers=HEADERS)).result(60) == [*[HEADERS] * 4, {}]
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
