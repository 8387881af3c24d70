"""A Redis key of the wrong type is named in the error, and affects only the work that needs that key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run
from streammesh.errors import MeshError, TaskDead
from tests.support.eventually import eventually

pytestmark = pytest.mark.quick_heartbeats


@pytest.fixture
async def redis(url: str) -> AsyncIterator[Redis]:
    async with Redis.from_url(url, decode_responses=True) as redis:
        yield redis


def worker(name: str = "worker") -> Agent:
    agent = Agent(name, slots=8)

    @agent.capability("sound")
    async def sound(n: int) -> int:
        return n

    @agent.capability("broken")
    async def broken(n: int) -> int:
        return n

    return agent


@asynccontextmanager
async def working(mesh: Mesh, agent: Agent) -> AsyncIterator[None]:
    serving = asyncio.create_task(agent.serve(mesh))
    await eventually(lambda: serving.done() or bool(agent.serving and agent.serving.parts.counters.sweeps))
    try:
        yield
    finally:
        agent.stop()
        await serving


async def unusable(mesh: Mesh) -> list[str]:
    """The keys of which the audit tail says that they are no streams."""
    events = await mesh.store.command("XRANGE", mesh.keys.events(), "-", "+")
    told = [dict(zip(flat[::2], flat[1::2], strict=True)) for _, flat in events]
    return [one["stream"] for one in told if one["type"] == "stream.unusable"]


async def spoil(redis: Redis, key: str) -> None:
    await redis.delete(key)
    await redis.set(key, "not what you think")


async def test_enqueue_error_names_the_queue_key_if_it_has_the_wrong_redis_type(mesh: Mesh, redis: Redis) -> None:
    key = mesh.keys.tasks("broken")
    await spoil(redis, key)
    with pytest.raises(MeshError, match="WRONGTYPE") as caught:
        await mesh.enqueue("broken", n=1)
    assert key in str(caught.value)
    assert (await mesh.enqueue("sound", n=1)).created


async def test_task_record_key_of_the_wrong_redis_type_fails_only_the_enqueue_of_that_task(
    mesh: Mesh, redis: Redis
) -> None:
    await spoil(redis, mesh.keys.task("bad"))
    verdicts = await asyncio.gather(
        *(mesh.enqueue("sound", {"n": n}, id=id) for n, id in enumerate(("good-1", "bad", "good-2"))),
        return_exceptions=True,
    )
    assert [isinstance(one, MeshError) for one in verdicts] == [False, True, False]
    assert f"the key {mesh.keys.task('bad')} does not hold a task record" in str(verdicts[1])
    async with working(mesh, worker()):
        assert [await mesh.task(id).result(30) for id in ("good-1", "good-2")] == [0, 2]


async def test_task_is_dead_lettered_if_its_record_key_has_the_wrong_redis_type(mesh: Mesh, redis: Redis) -> None:
    await spoil(redis, mesh.keys.task("bad"))
    await redis.xadd(mesh.keys.tasks("sound"), {"payload": '{"n": 1}', "id": "bad"})
    async with working(mesh, worker()):
        assert await mesh.call("sound", {"n": 2}, timeout=30) == 2
        (letter,) = [one async for one in mesh.dead.letters()]
        assert (letter.id, letter.reason, letter.payload) == ("bad", "record_unusable", '{"n": 1}')


@pytest.mark.parametrize("when", ["before", "while"])
@pytest.mark.parametrize("lane", ["normal", "high"])
async def test_wrong_type_stream_does_not_stop_other_capabilities(
    mesh: Mesh, redis: Redis, when: str, lane: str
) -> None:
    key = mesh.keys.tasks("broken", lane)
    if when == "before":
        await spoil(redis, key)
    async with working(mesh, worker()):
        await spoil(redis, key)
        delayed = await mesh.enqueue("sound", {"n": 9}, delay=0.1)
        urgent = await mesh.enqueue("sound", {"n": 8}, priority="high")
        for n in range(5):
            assert await mesh.call("sound", {"n": n}, timeout=30) == n
        assert (await delayed.result(30), await urgent.result(30)) == (9, 8)
    assert key in await unusable(mesh)


async def test_log_reports_only_the_stream_with_the_wrong_type(
    mesh: Mesh, redis: Redis, caplog: pytest.LogCaptureFixture
) -> None:
    """Its reader may delete that key."""
    key = mesh.keys.tasks("broken")

    def told() -> list[str]:
        return [text for text in caplog.messages if "has the wrong type; inspect it" in text]

    async with working(mesh, worker()):
        await spoil(redis, key)
        await eventually(told)
        for n in range(20):
            assert await mesh.call("sound", {"n": n}, timeout=30) == n
        assert all(f"the key {key} has the wrong type" in text for text in told())
        # The read is tried again and again.
        assert len(told()) == len(set(told()))


@pytest.mark.full
async def test_sleeping_run_resumes_after_a_timer_key_of_the_wrong_redis_type_is_deleted(
    mesh: Mesh, redis: Redis
) -> None:
    agent = worker()

    @agent.workflow("sleeper")
    async def sleeper(run: Run) -> str:
        await run.sleep(0.1)
        return "woke up"

    async with working(mesh, agent):
        await spoil(redis, mesh.keys.due())
        run = await mesh.start("sleeper")
        # More often than a run that cannot be executed is tried.
        await eventually(lambda: _attempts(mesh, run.id, 5))
        await redis.delete(mesh.keys.due())
        assert await run.result(30) == "woke up"


async def _attempts(mesh: Mesh, id: str, least: int) -> bool:
    return int(await mesh.store.command("HGET", mesh.keys.run(id), "attempt") or 0) >= least


@pytest.mark.parametrize(
    "key", ["due", "sweep", "inboxes", "events", "members", "control", "broadcast", "caps", "dead"]
)
async def test_tasks_succeed_even_if_an_internal_key_has_the_wrong_redis_type(
    mesh: Mesh, redis: Redis, key: str
) -> None:
    async with working(mesh, worker()):
        await spoil(redis, mesh.keys.prefix() + ("dead:sound" if key == "dead" else key))
        for n in range(5):
            assert await mesh.call("sound", {"n": n}, timeout=30) == n


async def test_wrong_type_dead_letter_stream_does_not_block_other_tasks(mesh: Mesh, redis: Redis) -> None:
    """The record still tells, and so does the audit tail."""
    key = mesh.keys.dead("sound")
    async with working(mesh, worker()):
        await spoil(redis, key)
        bad = await mesh.enqueue("sound", {"m": 1})
        await redis.xadd(mesh.keys.tasks("sound"), {"payload": "no json"})
        for n in range(5):
            assert await mesh.call("sound", {"n": n}, timeout=30) == n
        with pytest.raises(TaskDead, match="is missing n"):
            await bad.result(30)
    assert await unusable(mesh) == [key, key]


async def test_corrupt_delayed_task_does_not_block_other_delayed_tasks(mesh: Mesh, redis: Redis) -> None:
    await mesh.enqueue("sound", {"n": 1}, id="bad", delay=0.05)
    good = await mesh.enqueue("sound", {"n": 2}, delay=0.1)
    await spoil(redis, mesh.keys.task("bad"))
    async with working(mesh, worker()):
        assert await good.result(30) == 2


async def test_record_corrupted_during_execution_affects_only_its_task(mesh: Mesh, redis: Redis) -> None:
    agent, go_on = worker(), asyncio.Event()

    @agent.capability("wait")
    async def wait() -> None:
        await go_on.wait()

    async with working(mesh, agent):
        running = [await mesh.enqueue("wait", id=id) for id in ("bad", "good")]
        await eventually(lambda: agent.serving and agent.serving.parts.tasks.slots.running == 2)
        await spoil(redis, mesh.keys.task("bad"))
        beats = agent.serving.parts.counters.sweeps if agent.serving else 0
        await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps > beats + 10)
        go_on.set()
        assert await running[1].result(30) is None
        assert await mesh.call("sound", {"n": 1}, timeout=30) == 1
        await eventually(lambda: agent.serving and not agent.serving.parts.tasks.settler.held)
    with pytest.raises((TaskDead, MeshError)):
        await running[0].result(30)
