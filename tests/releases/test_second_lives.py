"""Dead letters and chunk streams that 0.7 wrote replay and read."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Chunk, Mesh, Run, TaskContext, Unique
from streammesh.testing import run_until_idle
from tests.releases.release_code import release_python, unpack_release
from tests.support.value_lifetimes import expire

agent = Agent("desk", gossip=False)


@agent.capability("say")
async def say(ctx: TaskContext, text: str) -> int:
    ctx.emit(f"{text} {ctx.attempt}")
    if ctx.attempt == 1:
        raise OSError("down")
    return ctx.attempt


@agent.workflow("review")
async def review(run: Run) -> None:
    run.emit("draft")
    await run.signal("go")
    run.emit("approved")


async def values(handle, after=""):
    return [part.value async for part in handle.stream(after) if isinstance(part, Chunk)]


async def work(url, namespace):
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.enqueue("say", text="kept", id="kept", unique=Unique("kept", within=60))
        await mesh.enqueue("say", text="late", id="late")
        await mesh.start("review", id="old")
        await run_until_idle(mesh, agent, timeout=60)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_dead_letters_and_streams_cross_the_upgrade(mesh, tmp_path):
    command, env = release_python(__file__, mesh.url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "r")
    await asyncio.to_thread(subprocess.run, command, env=env, check=True, timeout=120)
    (first,) = [part async for part in mesh.task("kept").stream()]
    await expire(mesh, "task:late")
    assert {await mesh.dead.replay(letter) async for letter in mesh.dead.letters()} == {"ok kept", "ok late"}
    await mesh.run("old").signal("go")
    await run_until_idle(mesh, agent)
    assert (first.value, await values(mesh.task("kept"), first.cursor)) == ("kept 1", ["kept 2"])
    assert await values(mesh.task("late")) == ["late 2"]
    assert await values(mesh.run("old")) == ["draft", "approved"]


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
