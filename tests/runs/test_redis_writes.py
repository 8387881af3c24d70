"""`run.redis` writes commit atomically with the run, exactly once, to keys that any client can read."""

from __future__ import annotations

import asyncio
from enum import Enum
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, MeshError, Run
from streammesh.errors import InvalidPayload, NonDeterminism, RunCancelled, StepFailed
from streammesh.runs.replay import replay
from streammesh.runs.user_redis_writes import checked
from streammesh.runs.workflow import Workflow
from streammesh.testing.replay import assert_replays
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]


def shop() -> Agent:
    agent = Agent("shop")

    @agent.workflow("sale")
    async def sale(run: Run, name: str) -> Any:
        left, _ = await run.redis(("INCRBY", run.key(name), -1), ("RPUSH", run.key(f"{name}-log"), run.id))
        await run.sleep(0.01)
        return [run.key(name), left, (await run.redis(("HSET", run.key(f"{name}-last"), "by", run.id)))[0]]

    @agent.workflow("wrong")
    async def wrong(run: Run, write: list[Any], first: list[Any] | None = None) -> Any:
        key = run.key("wrong")
        writes = [[key if word == "KEY" else word for word in one] for one in (first, write) if one]
        try:
            return await run.redis(*writes)
        except (InvalidPayload, StepFailed) as error:
            return f"{type(error).__name__}: {error}"

    return agent


async def test_run_applies_its_redis_writes_once(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    await serve(shop())
    run = await mesh.start("sale", name="tea", id="sale-1")
    key, left, new = await run.result(10)
    assert (left, new) == (-1, 1)
    assert await redis.get(key) == "-1"
    assert await redis.lrange(f"{key}-log", 0, -1) == ["sale-1"]
    assert await redis.hgetall(f"{key}-last") == {"by": "sale-1"}
    assert [record["result"] for record in await run.history() if record["what"] == "step"] == [[-1, 1], [1]]
    await redis.delete(key, f"{key}-log", f"{key}-last")


async def test_workflow_that_builds_redis_key_names_replays_without_a_redis_connection(
    mesh: Mesh, serve: Serve
) -> None:
    agent = shop()

    @agent.workflow("named")
    async def named(run: Run) -> list[str]:
        return [run.key("tea"), await run.step(str.upper, run.key("milk"))]

    await serve(agent)
    run = await mesh.start("named", id="named-1")
    assert "MILK" in (await run.result(10))[1]
    assert_replays(agent, await run.history(), id="named-1")


def test_writing_nan_raises_invalid_payload() -> None:
    with pytest.raises(InvalidPayload, match="cannot write NaN"):
        checked([("SET", "own:stock", float("nan"))], "own:")


@pytest.mark.parametrize(
    ("write", "said"),
    [
        (["FLUSHALL", "KEY"], "InvalidPayload: run.redis does not support the command FLUSHALL"),
        (["SET", "other", 1], "InvalidPayload: run.redis cannot write the key 'other'"),
        (["SET", "KEY", {"a": 1}], "InvalidPayload: run.redis takes strings and numbers, got {'a': 1}"),
        (["HSET", "KEY", "odd"], "StepFailed: write 1 of 1"),
    ],
)
async def test_forbidden_redis_write_is_rejected(mesh: Mesh, serve: Serve, write: list[Any], said: str) -> None:
    await serve(shop())
    assert (await (await mesh.start("wrong", write=write)).result(10)).startswith(said)


async def test_wrong_type_key_is_detected_before_any_write(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    await serve(shop())
    kept = mesh.keys.user("wrong", mesh.keys.shard_of("typed"))
    await redis.rpush(kept, "x")
    other = kept.replace("wrong", "other")
    run = await mesh.start("wrong", first=["SET", other, "1"], write=["INCR", "KEY"], id="typed")
    assert "nothing was written: INCR requires a string" in await run.result(10)
    assert await redis.exists(other) == 0
    await redis.delete(kept)


async def test_unawaited_write_is_still_applied(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    agent = shop()

    @agent.workflow("last")
    async def last(run: Run) -> str:
        asyncio.get_running_loop().create_task(run.redis(("SET", run.key("last"), "word")))
        await asyncio.sleep(0)
        return run.key("last")

    await serve(agent)
    key = await (await mesh.start("last")).result(10)
    assert await redis.get(key) == "word"
    await redis.delete(key)


@pytest.mark.leaves_work
async def test_a_loop_of_writes_can_be_cancelled(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("till")

    @agent.workflow("timed")
    async def timed(run: Run) -> str:
        try:
            async with asyncio.timeout(0.1):
                while True:
                    await run.redis(("INCR", run.key("rows")))
        except TimeoutError:
            # The cancellation was delivered: what comes now is done.
            return str((await run.redis(("SET", run.key("rows"), 0)))[0])

    @agent.workflow("endless")
    async def endless(run: Run) -> None:
        for _ in range(5):
            await run.redis(("INCR", run.key("rows")))
        run.continue_as_new()

    await serve(agent)
    assert await (await mesh.start("timed")).result(20) == "OK"
    run = await mesh.start("endless")
    await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.user("rows", mesh.keys.shard_of(run.id))))
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result(20)


@pytest.mark.full
async def test_endless_loop_in_a_workflow_makes_the_run_stuck_and_the_agent_keeps_working(
    mesh: Mesh, serve: Serve
) -> None:
    agent = shop()

    @agent.workflow("mill")
    async def mill(run: Run) -> None:
        while True:  # noqa: ASYNC110 - it is the mistake
            await asyncio.sleep(0)

    await serve(agent)
    run = await mesh.start("mill")

    async def stuck() -> bool:
        return (await run.head()).state == "stuck"

    await eventually(stuck, timeout=30)
    assert "turns of its event loop without waiting" in (error := (await run.head()).fields["error"])
    assert f"[{__file__}:" in error
    key, left, _ = await (await mesh.start("sale", name="after")).result(30)
    await mesh.store.command("DEL", key)
    await mesh.store.command("DEL", f"{key}-log")
    await mesh.store.command("DEL", f"{key}-last")
    assert left == -1
    await run.terminate()
    with pytest.raises(MeshError, match="terminated"):
        await run.result(30)


@pytest.mark.parametrize("write", ["INCR", "DECR", "INCRBY", "DECRBY", "HINCRBY"])
async def test_counter_beyond_lua_precision_is_returned_exactly(mesh: Mesh, serve: Serve, write: str) -> None:
    agent = Agent("counter")
    by = -1 if write == "DECR" else 1 if write == "INCR" else 7
    start = 2**53 + 8 if by > 0 else -(2**53) - 8

    @agent.workflow("count")
    async def count(run: Run) -> list[Any]:
        key = run.key("n")
        if write == "HINCRBY":
            told = await run.redis(("HSET", key, "f", str(start)), (write, key, "f", by), ("EXPIRE", key, 60))
        else:
            told = await run.redis(
                ("SET", key, str(start)), (write, key) if abs(by) == 1 else (write, key, by), ("EXPIRE", key, 60)
            )
        return told

    await serve(agent)
    _, told, _ = await (await mesh.start("count")).result(10)
    assert told == start + (-by if write == "DECRBY" else by)


async def test_enum_member_is_treated_as_its_value(mesh: Mesh, serve: Serve) -> None:
    class Status(str, Enum):  # noqa: UP042 - as people wrote it before StrEnum
        PAID = "paid"

    agent, paid = Agent("till"), Status.PAID

    @agent.workflow("pay")
    async def pay(run: Run) -> Any:
        key = run.key("status")
        return (await run.redis(("SET", key, paid), ("SET", key, "", "GET"), ("DEL", key)))[1]

    await serve(agent)
    run = await mesh.start("pay")
    assert await run.result(10) == await (await run.fork("redis.0", id=paid)).result(10) == "paid"
    tasks = [await mesh.enqueue("report", unique=key, delay=60) for key in (paid, "paid")]
    assert [task.created for task in tasks] == [True, False]
    await tasks[0].cancel()


async def test_non_utf8_reply_fails_the_step(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    agent = Agent("reader")

    @agent.workflow("swap")
    async def swap(run: Run) -> str:
        try:
            await run.redis(("SET", run.key("b"), "new", "EX", 60, "GET"))
        except StepFailed as error:
            return str(error)
        return ""

    await serve(agent)
    for shard in range(mesh.keys.shards):
        await redis.set(mesh.keys.user("b", shard), b"\xff\xfe", ex=60)
    run = await mesh.start("swap")
    assert await run.result(10) == "the recorded result is not valid UTF-8, so the journal record is damaged"
    assert [record["what"] for record in await run.history()][:2] == ["start", "step"]


async def test_replay_with_a_changed_redis_write_raises_non_determinism(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    await serve(shop())
    run = await mesh.start("sale", name="milk")
    key, _, _ = await run.result(10)
    await redis.delete(key, f"{key}-log", f"{key}-last")
    journal = await run.history()

    async def sale(run: Run, name: str, by: int = -1) -> Any:
        await run.redis(("INCRBY", run.key(name), by), ("RPUSH", run.key(f"{name}-log"), run.id))
        await run.sleep(0.01)
        return [run.key(name), -1, (await run.redis(("HSET", run.key(f"{name}-last"), "by", run.id)))[0]]

    async def other(run: Run, name: str) -> Any:
        return await sale(run, name, -2)

    replay(Workflow.make("sale", 1, sale), journal, id=run.id)
    with pytest.raises(NonDeterminism, match="the journal has step 'redis' with"):
        replay(Workflow.make("sale", 1, other), journal, id=run.id)
    older = [{name: value for name, value in record.items() if name != "digest"} for record in journal]
    replay(Workflow.make("sale", 1, other), older, id=run.id)
