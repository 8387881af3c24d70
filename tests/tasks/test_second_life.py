"""Work that is replayed or retried, or that takes a free ID, is never mistaken for the ID's earlier work."""

import asyncio

import pytest

from streammesh import Agent, Chunk, Mesh, Reject, Restarted, Run, TaskContext, Unique
from streammesh.errors import ResultTimeout, RunFailed, StreamGap, TaskDead
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.value_lifetimes import expire

pytestmark = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
HOUR_MS = 3_600_000


class Desk:
    """An agent that works only during `work`, so that tests decide when an ID ends."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.broken, self.calls = mesh, False, []
        self.agent = agent = Agent("desk", gossip=False)

        @agent.capability("say", retention=7200)
        async def say(ctx: TaskContext, text: str) -> str:
            self.calls.append((text, ctx.attempt))
            ctx.emit(text)
            if self.broken:
                raise Reject("no") if text == "rejected" else OSError("down")
            return text

        @agent.workflow("relay")
        async def relay(run: Run, text: str) -> str:
            return await run.call("say", text=text, emit_to="run")

        @agent.workflow("hurried")
        async def hurried(run: Run) -> str:
            return await run.call("later")

        @agent.workflow("draft", retention=60)
        async def draft(run: Run, text: str) -> str:
            await run.step(len, text)
            run.emit(text)
            await run.signal("go")
            run.emit("!")
            if self.broken:
                raise OSError("down")
            return text

    async def work(self, *, broken: bool = False) -> None:
        self.broken = broken
        await run_until_idle(self.mesh, self.agent)

    async def replay(self) -> list[str]:
        return [await self.mesh.dead.replay(letter) async for letter in self.mesh.dead.letters()]

    async def chunks_ttl(self, id: str) -> int:
        return await self.mesh.store.command("PTTL", self.mesh.keys.chunks(id))


@pytest.fixture
def desk(mesh):
    return Desk(mesh)


@pytest.fixture
async def client(mesh):
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as other:
        yield other


async def give_up(client, handle):
    """Subscribe to the outcome, and stop reading replies as an idle client does."""
    with pytest.raises(ResultTimeout):
        await handle.result(0.01)
    await client.replies.close()


async def subscribed(mesh, client, key):
    async def check():
        return client.replies.client in (await mesh.store.command("HGET", key, "waiters") or "")

    await eventually(check)


async def values(handle, after=""):
    return [part.value async for part in handle.stream(after) if isinstance(part, Chunk)]


async def only(results):
    ((_, result),) = [pair async for pair in results]
    return result


WAITS = {
    "call": lambda client: client.call("say", text="new", id="t"),
    "unique": lambda client: client.call("say", text="new", id="t", unique="t"),
    "map": lambda client: only(client.queue.map("say", [{"text": "new"}], ids=["t"], limit=1, ordered=True)),
}


@pytest.mark.parametrize("way", WAITS)
async def test_a_call_with_a_reused_id_ignores_the_unread_result(mesh, desk, client, way):
    await give_up(client, await client.enqueue("say", text="old", id="t"))
    await desk.work()
    await expire(mesh, "task:t")
    waiting = asyncio.create_task(WAITS[way](client))
    await subscribed(mesh, client, mesh.keys.task("t"))
    await desk.work()
    assert await waiting == "new"


async def test_waits_for_a_replaced_run_ignore_its_unread_end(mesh, desk, client):
    await give_up(client, await client.start("relay", text="old", id="r"))
    run = await client.start("relay", text="new", id="r", on_conflict="replace")
    waiting = asyncio.gather(run.result(), values(run))
    await subscribed(mesh, client, mesh.keys.run("r"))
    await desk.work()
    assert await waiting == ["new", ["new"]]


@pytest.mark.parametrize("first_fails", [True, False])
async def test_a_wait_ignores_an_end_that_the_client_never_waited_for(mesh, desk, client, first_fails):
    first = asyncio.create_task(client.call("say", text="x", id="t"))
    await subscribed(mesh, client, mesh.keys.task("t"))
    await desk.work(broken=first_fails)
    await asyncio.gather(first, return_exceptions=True)
    await client.replies.close()
    # A restarted reader would read the first reply again.
    await mesh.store.command("DEL", mesh.keys.replies(client.replies.client, mesh.keys.shard_of("t")))
    await mesh.queue.retry(["t"])
    await desk.work(broken=True)
    await desk.replay()
    with pytest.raises(ResultTimeout):
        await client.task("t").result(0.1)
    await desk.work()


async def test_a_dead_letter_stays_while_another_task_has_its_id(mesh, desk):
    await mesh.enqueue("say", text="week 1", id="t")
    await desk.work(broken=True)
    await expire(mesh, "task:t")
    await mesh.enqueue("say", text="week 2", id="t")
    assert await desk.replay() == ["reused"]
    await desk.work()
    assert await desk.replay() == ["reused"]
    act = await mesh.bulk.replay([letter async for letter in mesh.dead.letters()], "all")
    assert [status async for _, status in mesh.bulk.carry_out(act)] == ["reused"]
    assert desk.calls == [("week 1", 1), ("week 2", 1)]
    await expire(mesh, "task:t")
    assert await desk.replay() == ["ok t"]
    await desk.work()
    assert (desk.calls[2:], await values(mesh.task("t")), await desk.replay()) == ([("week 1", 2)], ["week 1"], [])


@pytest.mark.parametrize("late", [False, True])
async def test_a_replay_keeps_the_unique_period_and_the_correlation_id(mesh, desk, late):
    task = await mesh.enqueue("say", text="x", unique=Unique("k", within=3600))
    await mesh.store.command("HSET", mesh.keys.task(task.id), "correlation", "order-7")
    await desk.work(broken=True)
    await expire(mesh, *["task:*"] * late)
    await desk.replay()
    await desk.work()
    assert (await task.record()).fields["correlation"] == "order-7"
    assert (await mesh.enqueue("say", text="x", unique=Unique("k", within=3600))).id == task.id


@pytest.mark.parametrize("late", [False, True])
async def test_a_step_continues_its_attempts_after_each_retry_of_its_run(mesh, desk, late):
    run = await mesh.start("relay", text="rejected")
    for _ in range(2):
        await desk.work(broken=True)
        await expire(mesh, *["task:*"] * late)
        await run.retry()
    await desk.work()
    assert [attempt for _, attempt in desk.calls] == [1, 2, 3]
    parts = [(type(part), part.attempt) async for part in run.stream()]
    assert parts == [(Chunk, 1), (Restarted, 2), (Chunk, 2), (Restarted, 3), (Chunk, 3)]


async def test_a_cancelled_step_continues_its_attempts_after_its_record_has_expired(mesh, desk):
    attempts = []

    @desk.agent.capability("later")
    async def later(ctx: TaskContext) -> None:
        attempts.append(ctx.attempt)
        if len(attempts) == 1:
            await mesh.task(ctx.id).cancel()
            await asyncio.Event().wait()

    run = await mesh.start("hurried")
    await desk.work()
    await expire(mesh, "task:*")
    await run.retry()
    await desk.work()
    assert attempts == [1, 2]


async def test_a_task_shows_no_chunk_of_an_earlier_task(mesh, desk):
    old = await mesh.enqueue("say", text="secret", id="t")
    await desk.work()
    (part,) = [part async for part in old.stream()]
    await expire(mesh, "task:t")
    task = await mesh.enqueue("say", text="new", id="t")
    assert [part async for part in mesh.queue.chunks.read("t", follow=False)] == []
    with pytest.raises(StreamGap):
        await values(task, part.cursor.replace("/0", "/-1"))
    await desk.work()
    assert await values(task) == ["new"]


async def test_a_fork_shows_no_chunk_of_an_earlier_run(mesh, desk):
    await mesh.start("relay", text="secret", id="r")
    source = await mesh.start("draft", text="new")
    await desk.work()
    await expire(mesh, "run:r")
    fork = await source.fork("len.0", id="r")
    for run in (source, fork):
        await run.signal("go")
    await desk.work()
    assert await values(fork) == ["new", "!"]


async def test_chunks_stay_while_a_run_is_open_and_end_with_its_record(mesh, desk):
    run = await mesh.start("draft", text="a", id="r")
    await desk.work()
    assert await desk.chunks_ttl("run r") > 1000 * HOUR_MS
    await run.signal("go")
    await desk.work(broken=True)
    assert 0 < await desk.chunks_ttl("run r") <= 60_000
    await run.retry()
    assert await desk.chunks_ttl("run r") > 1000 * HOUR_MS
    waiting = asyncio.create_task(run.result())
    await subscribed(mesh, mesh, mesh.keys.run("r"))
    await desk.work(broken=True)
    with pytest.raises(RunFailed):
        await waiting
    assert 60_000 < await desk.chunks_ttl("run r") <= 600_000


async def test_every_end_of_a_task_limits_its_chunks(mesh, desk):
    task = await mesh.enqueue("say", text="a", id="t")
    await desk.work(broken=True)
    with pytest.raises(TaskDead):
        await task.result()
    assert 0 < await desk.chunks_ttl("t") <= HOUR_MS
    await desk.replay()
    assert await desk.chunks_ttl("t") > 1000 * HOUR_MS
    await mesh.queue.cancel(["t"], retention=30)
    assert 0 < await desk.chunks_ttl("t") <= 30_000
    await mesh.queue.retry(["t"])
    await desk.work()
    assert 30_000 < await desk.chunks_ttl("t") <= HOUR_MS


async def test_a_late_reader_learns_of_expired_chunks_and_can_resume(mesh, desk):
    task, run = await mesh.enqueue("say", text="a"), await mesh.start("draft", text="a")
    await run.signal("go")
    await desk.work(broken=True)
    await expire(mesh, "chunks:*")
    for handle in (task, run):
        with pytest.raises(StreamGap) as gap:
            await values(handle)
        assert await values(handle, gap.value.cursor) == []
    await desk.replay()
    await run.retry()
    await desk.work()
    assert await values(task) == ["a"]
    with pytest.raises(StreamGap) as gap:
        await values(run)
    assert (await values(run, gap.value.cursor))[-1] == "!"
