"""A limited task has the same ID, attempts, chunks and progress in every shard, although a proxy may do its work."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys

import pytest
from tenacity import Retrying, stop_after_attempt

from streammesh import Agent, Chunk, Mesh, Restarted, Run, TaskContext
from streammesh.errors import RunFailed, TaskDead
from streammesh.tasks.proxies import Proxies
from streammesh.tasks.result_stream import EmittedChunks
from streammesh.testing import working
from tests.releases.release_code import ROOT
from tests.support.eventually import eventually

pytestmark = pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True)

agent = Agent("ann", gossip=False)
agent.limit("model", concurrency=4)


def speak(ctx: TaskContext, fails: int = 0) -> list[object]:
    ctx.emit(ctx.attempt)
    ctx.progress(ctx.attempt)
    if ctx.attempt <= fails:
        raise OSError("down")
    return [ctx.id, ctx.attempt]


agent.capability("thread", limits=["model"], retry=Retrying(stop=stop_after_attempt(3)))(speak)
agent.capability("process", limits=["model"], retry=Retrying(stop=stop_after_attempt(3)), isolation="process")(speak)


@agent.capability("hold", limits=["model"])
async def hold(ctx: TaskContext, attempt: int) -> list[object]:
    said = speak(ctx)
    if ctx.attempt == attempt:
        await released.wait()
    return said


@agent.workflow("chat")
async def chat(run: Run) -> list[object]:
    return await run.call("thread", fails=4, emit_to="run")


released = asyncio.Event()


@pytest.fixture(autouse=True)
def _new_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "released", asyncio.Event())


def far_id(mesh: Mesh) -> str:
    """Return an ID in the last shard, which is too long to be part of its proxy's ID."""
    return next(id for n in range(99) if mesh.keys.shard_of(id := f"t{n}:{0:090}") == mesh.keys.shards - 1)


async def heard(handle) -> list[int | str]:
    return ["again" if isinstance(part, Restarted) else part.value async for part in handle.stream()]


async def has_chunk(task) -> bool:
    async with asyncio.timeout(30):
        async for part in task.stream():
            return isinstance(part, Chunk)
    return False


@pytest.mark.parametrize(("capability", "in_bulk"), [("thread", False), ("process", False), ("thread", True)])
async def test_attempts_count_on_across_retries_and_a_replay(mesh: Mesh, capability: str, in_bulk: bool) -> None:
    async with working(mesh, agent):
        task = await mesh.enqueue(capability, fails=4, id=far_id(mesh))
        with pytest.raises(TaskDead) as raised:
            await task.result(30)
        (letter,) = [letter async for letter in mesh.dead.letters(capability)]
        assert (raised.value.attempts, letter.attempts, (await task.record()).fields["failures"]) == (3, 3, "3")
        if in_bulk:
            assert len([_ async for _ in mesh.bulk.carry_out(await mesh.bulk.replay([letter], "all"))]) == 1
        else:
            await mesh.queue.retry([task.id])
        assert await task.result(30) == [task.id, 5]
    record = await task.record()
    assert (record.attempt, record.progress, record.error) == (5, {"done": 5}, "")
    assert await heard(task) == [1, "again", 2, "again", 3, "again", 4, "again", 5]


async def test_a_run_gets_the_chunks_of_its_step_whose_attempts_count_on_after_a_retry(mesh: Mesh) -> None:
    async with working(mesh, agent):
        run = await mesh.start("chat", id=far_id(mesh))
        with pytest.raises(RunFailed):
            await run.result(30)
        assert [record["attempts"] for record in await run.history() if "attempts" in record] == [3]
        await run.retry()
        id, attempt = await run.result(30)
    assert (id.startswith(run.id), attempt) == (True, 5)
    assert await heard(run) == [1, "again", 2, "again", 3, "again", 4, "again", 5]


async def test_a_check_on_the_proxy_is_no_attempt(mesh: Mesh) -> None:
    async def is_waiting() -> bool:
        return (await task.record()).fields.get("delay") == "600000"

    async with working(mesh, agent):
        task = await mesh.enqueue("hold", attempt=1, id=far_id(mesh))
        assert await has_chunk(task)
        if mesh.keys.shards > 1:
            await mesh.timers.resume(task.id)
            await eventually(is_waiting)
        released.set()
        assert await task.result(30) == [task.id, 1]
    record = await task.record()
    assert (record.attempt, record.error, await heard(task)) == (1, "", [1])


async def test_a_reused_id_does_not_get_the_result_of_the_earlier_task(mesh: Mesh) -> None:
    async with working(mesh, agent):
        id = far_id(mesh)
        assert await mesh.call("thread", id=id, timeout=30) == [id, 1]
        await mesh.store.command("DEL", mesh.keys.task(id))
        assert await mesh.call("thread", fails=1, id=id, timeout=30) == [id, 2]


async def test_the_attempt_of_a_killed_agent_is_replaced_and_cannot_write_any_more(mesh: Mesh) -> None:
    command = [sys.executable, "-m", __name__, mesh.url, mesh.namespace]
    with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(ROOT)}) as process:
        try:
            (killed,) = await eventually(mesh.agents, 60)
            task = await mesh.enqueue("hold", attempt=1, id=far_id(mesh))
            assert await has_chunk(task)
        finally:
            process.send_signal(signal.SIGKILL)
    await mesh.registry.evict(killed.id)

    async def has_restarted() -> bool:
        return (await task.record()).progress == {"done": 2}

    successor = Agent("bob", gossip=False)
    successor.limit("model", concurrency=4)

    @successor.capability("hold", limits=["model"])
    async def hold_again(ctx: TaskContext, attempt: int) -> list[object]:
        return await hold(ctx, attempt + 1)

    async with working(mesh, successor):
        await eventually(has_restarted)
        if mesh.keys.shards > 1:
            await Proxies(mesh.store, mesh.keys).note_start(task.id, mesh.keys.work_of(task.id), killed.id, 1, 0)
        assert not await mesh.queue.progress(task.id, killed.id, 1, {"done": 0})
        assert await mesh.queue.chunks.add(killed.id, [EmittedChunks(task.id, 1, 1, [b"0"])]) == [False]
        released.set()
        assert await task.result(30) == [task.id, 2]
    record = await task.record()
    assert (record.attempt, await heard(task)) == (2, [1, "again", 2])
    assert not await mesh.queue.progress(task.id, record.fields["agent"], 2, {"done": 0})


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
