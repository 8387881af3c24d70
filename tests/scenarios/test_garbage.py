"""One garbage element in any Redis collection that the mesh reads blocks no other work.

The cases combine each collection with each kind of garbage. After each case, a call, a delayed task, a retry, a run
timer, a signal, a message and a broadcast must succeed. Slow cases also check the takeover from a dead agent.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Message, Run, TaskContext
from tests.support.eventually import eventually

pytestmark = [pytest.mark.full, pytest.mark.quick_heartbeats]

LAST = "18446744073709551615-18446744073709551615"
BYTES = b"\xff\xfe"
MEMBERS: tuple[Any, ...] = (
    b"\xff",
    "task:bad",
    "run bad p",
    "vote \xff",
    "schedule none",
    "auction none",
    "wake bad",
    "z",
    "",
    "x" * 70_000,
)
SCORES = ("1", "inf", "-inf", "1e300")
FIELDS: tuple[dict[Any, Any], ...] = (
    {"payload": b"\xff"},
    {b"\xff": "1"},
    {"payload": "{}", "run": "x"},
    {"payload": "{}", "run": "x", "step": "y"},
    {"payload": "{}", "id": "r~t/x.0"},
    {"payload": "{}", "deadline": "nan"},
    {"payload": "{}", "hops": "²", "correlation": b"\xff"},
    {"x": "1"},
    {f"h{n}": "1" for n in range(5000)},
    {"payload": "{}", "attempt": "inf", "number": "nan", "type": "hello"},
    {"payload": "{}", "number": "²", "type": "hello", "lease": "many", "slots": "inf", "name": "n", "agent": "a"},
)
NUMBERS = ("soon", "inf", "nan", "-1", "99999999999999999999", "²", "")


async def spoil_due(redis: Redis, key: Callable[[str], str], what: int) -> None:
    pairs = list(itertools.product(MEMBERS, SCORES))
    member, score = pairs[what % len(pairs)]
    await redis.hset(key("task:bad"), mapping={"state": "delayed", "payload": "{}"})
    await redis.set(key("run:bad"), "x")
    await redis.execute_command("ZADD", key("due"), score, member)


async def spoil_zset(redis: Redis, key: str, what: int) -> None:
    await redis.execute_command("ZADD", key, SCORES[what % 2], MEMBERS[what % 3 * 4])


async def spoil_stream(redis: Redis, key: str, what: int) -> None:
    fields = FIELDS[what % len(FIELDS)]
    await redis.execute_command("XADD", key, "*", *(word for pair in fields.items() for word in pair))


async def spoil_card(redis: Redis, key: Callable[[str], str], what: int) -> None:
    if what % 2:
        await redis.set(key("agent:bad.9"), "x", px=60_000)
    else:
        await redis.hset(
            key("agent:bad.9"),
            mapping={
                "slots": "many",
                "lease": "nan",
                "epoch": "x",
                "busy": "-",
                "name": b"\xff",
                "capabilities": b"\xff",
            },
        )
    await redis.zadd(key("agents"), {"bad.9": 1})


async def spoil_sweep(redis: Redis, key: Callable[[str], str], what: int) -> None:
    field = ("tick", "grace", "held", "span", "audit_at")[what % 5]
    await redis.hset(key("sweep"), field, NUMBERS[what % len(NUMBERS)])


async def spoil_record(redis: Redis, key: Callable[[str], str], what: int) -> None:
    """A delayed task with a record that cannot be queued."""
    mapping: dict[Any, Any] = {"state": "delayed", "capability": "echo", "payload": "{}"}
    mapping |= (
        {f"header.h{n}": "1" for n in range(5000)},
        {"attempt": "inf"},
        {"failures": "nan", "to": "bad.9"},
        {"capability": b"\xff"},
    )[what % 4]
    await redis.hset(key("task:odd"), mapping=mapping)
    await redis.zadd(key("due"), {"task:odd": 1})


def lists() -> dict[str, tuple[Callable[[Redis, Callable[[str], str], int], Any], int]]:
    """List -> how an element of garbage comes into it, and how many sorts there are."""
    streams = [
        "tasks:echo",
        "tasks:echo:high",
        "runs:clock",
        "mail:worker.1",
        "inbox:worker.1",
        "broadcast",
        "members",
        "control",
        "dead:echo",
        "events",
    ]
    found: dict[str, tuple[Any, int]] = {
        "due": (spoil_due, len(MEMBERS) * len(SCORES)),
        "card": (spoil_card, 2),
        "sweep": (spoil_sweep, 42),
        "record": (spoil_record, 4),
    }
    for stream in streams:
        found[stream] = (lambda redis, key, what, stream=stream: spoil_stream(redis, key(stream), what), len(FIELDS))
    for zset in ("inboxes", "agents", "vanished", "auctions", "votes"):
        found[zset] = (lambda redis, key, what, zset=zset: spoil_zset(redis, key(zset), what), 6)
    return found


def worker(heard: list[str]) -> Agent:
    agent = Agent("worker", slots=8)

    @agent.capability("echo", retries=2)
    async def echo(ctx: TaskContext, n: int = 0, fails: bool = False) -> int:
        if fails and ctx.attempt == 1:
            raise ValueError("the first time")
        return n

    @agent.workflow("clock")
    async def clock(run: Run) -> Any:
        await run.sleep(0.05)
        return await run.signal("go")

    @agent.on("hello")
    async def hello(message: Message) -> None:
        if isinstance(message.payload, dict):
            heard.append(f"hello {message.payload.get('n')}")

    return agent


@asynccontextmanager
async def at_work(mesh: Mesh, heard: list[str]) -> AsyncIterator[Agent]:
    agent = worker(heard)
    serving = asyncio.create_task(agent.serve(mesh))
    await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps > 1)
    try:
        yield agent
    finally:
        agent.stop()
        await serving


async def everything_works(mesh: Mesh, heard: list[str], n: int) -> None:
    # A retry waits for a second or so by its own policy: it need not be awaited with the others.
    retried = await mesh.enqueue("echo", {"n": n, "fails": True}, id=f"retried-{n}")
    run = await mesh.start("clock", id=f"clock-{n}")
    delayed = await mesh.enqueue("echo", {"n": n}, delay=0.05)
    await run.signal("go", n)
    assert await mesh.call("echo", {"n": n}, timeout=30) == n
    assert await delayed.result(30) == n
    assert await run.result(30) == n
    await mesh.send("worker.1", "hello", {"n": n})
    await mesh.broadcast("hello", {"n": -n - 1})
    await eventually(lambda: {f"hello {n}", f"hello {-n - 1}"} <= set(heard), timeout=30)
    assert await retried.result(30) == n


@pytest.mark.parametrize("place", sorted(lists()))
async def test_one_corrupt_element_in_redis_blocks_no_other_work(url: str, namespace: str, place: str) -> None:
    spoil, sorts = lists()[place]
    heard: list[str] = []
    async with (
        Mesh.connect(url, namespace=namespace) as mesh,
        Redis.from_url(url) as redis,
        at_work(mesh, heard) as agent,
    ):
        for what in range(sorts):
            await spoil(redis, lambda word: mesh.keys.prefix() + word, what)
        await everything_works(mesh, heard, 1)
        assert agent.serving is not None
        sweeps = agent.serving.parts.counters.sweeps
        await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps > sweeps + 1, timeout=30)
        await everything_works(mesh, heard, 2)


USED_UP = ("tasks:other", "runs:other", "mail:gone.7", "events", "control", "members", "dead:echo", "replies:gone")


@pytest.mark.parametrize("stream", USED_UP)
async def test_redis_stream_at_its_maximum_entry_id_blocks_no_other_work(url: str, namespace: str, stream: str) -> None:
    heard: list[str] = []
    async with Mesh.connect(url, namespace=namespace) as mesh, Redis.from_url(url) as redis:
        key = mesh.keys.prefix() + stream
        await mesh.enqueue("other", {}, delay=0.05)
        async with at_work(mesh, heard):
            await redis.xadd(key, {"x": "1"}, id=LAST)
            await everything_works(mesh, heard, 1)
            second = worker(heard)
            serving = asyncio.create_task(second.serve(mesh))
            await eventually(lambda: second.serving and second.serving.parts.counters.sweeps)
            second.stop()
            await serving


TYPED = (
    "events",
    "due",
    "caps",
    "control",
    "members",
    "broadcast",
    "mail:gone.7",
    "cap:other",
    "cap:echo:agents",
    "votes",
    "topics",
    "vanished",
    "sweep",
    "inboxes",
    "workflows",
    "inbox:gone.7",
    "refused",
    "schedules",
    "auctions",
    "look",
    "offers",
    "agent:gone.7",
)


@pytest.mark.parametrize("word", TYPED)
async def test_redis_key_of_the_wrong_type_does_not_block_tasks_that_do_not_use_that_key(
    url: str, namespace: str, word: str
) -> None:
    """An agent works, another one joins, calls are answered; what needs the key says which it is."""
    heard: list[str] = []
    async with Mesh.connect(url, namespace=namespace) as mesh, Redis.from_url(url) as redis, at_work(mesh, heard):
        key = mesh.keys.prefix() + word
        await redis.delete(key)
        await redis.set(key, "not what you think")
        for n in range(3):
            assert await mesh.call("echo", {"n": n}, timeout=30) == n
        if word != "due":
            assert await (await mesh.enqueue("echo", {"n": 1}, delay=0.05)).result(30) == 1
        else:
            with pytest.raises(Exception, match="due"):
                await mesh.enqueue("echo", {"n": 1}, delay=0.05)
        second = worker(heard)
        serving = asyncio.create_task(second.serve(mesh))
        await eventually(lambda: serving.done() or (second.serving and second.serving.id), timeout=30)
        second.stop()
        await serving
        await redis.delete(key)
        await everything_works(mesh, heard, 7)
