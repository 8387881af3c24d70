"""Every parameter of every client method rejects strings that cannot be encoded as UTF-8, before anything is sent."""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest
from redis.asyncio import Redis, RedisCluster

from streammesh import Agent, Mesh, Run
from streammesh.auctions.auctions import Auction
from streammesh.errors import MeshError, StepFailed, TaskDead
from streammesh.runs.handle import RunHandle
from streammesh.scheduling.schedules import Schedule
from streammesh.tasks.handle import Task
from streammesh.testing.until_idle import run_until_idle

pytestmark = pytest.mark.sharded

#: As os.listdir gives it, and half an emoji, as a stream that was cut gives it.
BAD = ["caf\udce9", "\ud83d"]

#: The arguments of each method of the client; every parameter that can hold a text is spoiled in turn.
CALLS: dict[str, tuple[tuple[Any, ...], dict[str, Any]]] = {
    "enqueue": (("take", {"n": 1}), {"id": "t-1", "priority": "normal", "headers": {"a": "b"}, "to": "nobody"}),
    "enqueue_many": (
        ("take", [{"n": 1}]),
        {"ids": ["t-2"], "priority": "normal", "headers": {"a": "b"}, "to": "nobody"},
    ),
    "call": (("take", {"n": 1}), {"timeout": 0.2}),
    "start": (("wait", {"n": 1}), {"id": "r-9", "on_conflict": "attach", "signals": [("s", 1)]}),
    "schedule": (
        ("daily",),
        {"task": "take", "every": 60, "tz": "UTC", "input": {"n": 1}, "overlap": "skip", "missed": "latest"},
    ),
    "auction": (("take", {"n": 1}), {}),
    "send": (("listener", "hello", 1), {}),
    "broadcast": (("hello", 1), {}),
    "publish": (("news", 1), {"id": "m-1"}),
    "request": (("hello", 1), {"to": "listener", "timeout": 0.2}),
    "vote": (
        ("which?", ["a", "b"]),
        {"voters": ["listener"], "id": "v-1", "topic": "default", "payload": 1, "deadline": 0.1},
    ),
    "collect": (("hello", 1), {"to": ["listener"], "timeout": 0.1}),
    "erase": ((), {"header": {"customer": "ada"}}),
    "pause": (("take",), {"by": "me"}),
    "resume": (("take",), {"by": "me"}),
}
#: Those of handles.
HANDLES: dict[tuple[type, str], tuple[tuple[Any, ...], dict[str, Any]]] = {
    (Task, "cancel"): ((), {"by": "me"}),
    (RunHandle, "signal"): (("go", 1), {"id": "s-1"}),
    (RunHandle, "update"): (("add", {"n": 1}), {"id": "u-1", "timeout": 0.2}),
    (RunHandle, "cancel"): ((), {"by": "me"}),
    (RunHandle, "terminate"): ((), {"by": "me"}),
    (RunHandle, "pause"): ((), {"by": "me"}),
    (RunHandle, "resume"): ((), {"by": "me"}),
    (RunHandle, "retry"): ((), {"by": "me"}),
    (RunHandle, "skip"): (("x.0", 1), {"by": "me"}),
    (RunHandle, "fork"): (("x.0",), {"id": "r-2", "input": {"a": 1}}),
    (Schedule, "pause"): ((), {"by": "me"}),
    (Schedule, "resume"): ((), {"by": "me"}),
    (Schedule, "run_now"): ((), {"by": "me"}),
    (Schedule, "remove"): ((), {"by": "me"}),
    (Auction, "cancel"): ((), {"by": "me"}),
}
#: Methods that only read, wait, or hand out; start_many gives back the error of each run.
READ = {
    "results",
    "start_many",
    "stream",
    "tasks",
    "agents",
    "list_schedules",
    "find",
    "map",
    "members",
    "peers",
    "run",
    "runs",
    "subscribe",
    "task",
    "connect",
    "close",
    "open",
    "reach_consensus",
    "result",
    "record",
    "audit",
    "head",
    "history",
    "usage",
    "status",
    "next",
    "steps",
    "decision",
    "explain",
    "trace",
    "wait",
    "watch",
}


def spoiled(value: Any, bad: str) -> Iterator[Any]:
    """``value`` with a bad text in each place that can hold one."""
    if isinstance(value, str) or value == 1:
        yield bad
        if value == 1:
            yield {"a": [bad]}
            yield {bad: 1}
    elif isinstance(value, dict):
        for name in value:
            yield from ({**value, name: one} for one in spoiled(value[name], bad))
        yield {**value, bad: "x"}
    elif isinstance(value, list | tuple):
        for place, item in enumerate(value):
            yield from (type(value)([*value[:place], one, *value[place + 1 :]]) for one in spoiled(item, bad))


def ways(args: tuple[Any, ...], options: dict[str, Any]) -> Iterator[tuple[tuple[Any, ...], dict[str, Any]]]:
    for bad in BAD:
        for place, value in enumerate(args):
            yield from (((*args[:place], one, *args[place + 1 :]), options) for one in spoiled(value, bad))
        for name, value in options.items():
            yield from ((args, {**options, name: one}) for one in spoiled(value, bad))


Dump = Callable[[], Awaitable[dict[bytes, Any]]]


@pytest.fixture
async def dump(url: str, namespace: str) -> AsyncIterator[Dump]:
    """All keys of the mesh, but those that change by themselves: who waits, and who is there."""
    cluster = re.match(r"redis\+cluster://([^,]+)", url)
    async with RedisCluster.from_url(f"redis://{cluster[1]}") if cluster else Redis.from_url(url) as client:

        async def dumped() -> dict[bytes, Any]:
            found: dict[bytes, Any] = {}
            async for key in client.scan_iter(match=f"{{{namespace}*", count=1000):
                if not any(word in key for word in (b":replies:", b":agent", b":sweep", b":look", b":seen", b":due")):
                    found[key] = await client.dump(key)
            return found

        yield dumped


def test_every_public_method_has_an_unencodable_string_test_case() -> None:
    public = {name for name, member in inspect.getmembers(Mesh, inspect.isfunction) if not name.startswith("_")}
    assert public <= CALLS.keys() | READ
    for kind in (Task, RunHandle, Schedule, Auction):
        names = {name for name, member in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
        assert names <= {name for of, name in HANDLES if of is kind} | READ


async def refused(call: Any, args: tuple[Any, ...], options: dict[str, Any], dump: Dump, before: Any) -> None:
    with pytest.raises(MeshError) as caught:
        await call(*args, **options)
    assert "server" not in str(caught.value), caught.value
    assert str(caught.value).isprintable()
    assert await dump() == before, (args, options)


@pytest.mark.parametrize("name", CALLS)
async def test_client_rejects_unencodable_strings(url: str, namespace: str, dump: Dump, name: str) -> None:
    args, options = CALLS[name]
    async with Mesh.connect(url, namespace=namespace) as mesh:
        before = await dump()
        for some, more in ways(args, options):
            await refused(getattr(mesh, name), some, more, dump, before)


@pytest.mark.parametrize("kind", HANDLES, ids=lambda kind: f"{kind[0].__name__}.{kind[1]}")
async def test_handle_rejects_unencodable_strings(url: str, namespace: str, dump: Dump, kind: tuple[type, str]) -> None:
    args, options = HANDLES[kind]
    async with Mesh.connect(url, namespace=namespace) as mesh:
        handle: Any = {
            Task: mesh.task("t-1"),
            RunHandle: await mesh.start("wait", id="r-1"),
            Schedule: await mesh.schedule("daily", task="take", every=3600),
            Auction: await mesh.auction("take", {"n": 1}, id="a-1"),
        }[kind[0]]
        await mesh.enqueue("take", n=1, id="t-1")
        before = await dump()
        for some, more in ways(args, options):
            await refused(getattr(handle, kind[1]), some, more, dump, before)


@pytest.mark.parametrize(("name", "values"), [("answer", (1,)), ("decline", ())])
async def test_inbox_rejects_unencodable_strings(mesh: Mesh, dump: Dump, name: str, values: tuple[Any, ...]) -> None:
    agent = Agent("asker")

    @agent.workflow("asks")
    async def asks(run: Run) -> Any:
        return await run.ask("Which?")

    await mesh.start("asks", id="r-1")
    await run_until_idle(mesh, agent)
    (question,) = await mesh.inbox.questions()
    before = await dump()
    for some, more in ways((question.id, *values), {"by": "me", "note": "why", "via": "chat"}):
        await refused(getattr(mesh.inbox, name), some, more, dump, before)
    await mesh.run("r-1").terminate()


# -- in workflows


async def test_workflow_can_catch_the_error_for_an_unencodable_string(mesh: Mesh) -> None:
    """And can go on: nothing of it is in the journal."""
    agent = Agent("asker")
    refusals: list[str] = []

    @agent.workflow("asks")
    async def asks(run: Run) -> int:
        bad = BAD[0]
        for ask in (
            lambda: run.call("take", name=bad),
            lambda: run.call("take", {"n": 1}, headers={"a": bad}),
            lambda: run.call("take", {"n": 1}, to=bad),
            lambda: run.signal(bad, timeout=0.01),
            lambda: run.child("kid", name=bad),
            lambda: run.child("kid", id=bad),
            lambda: run.vote(bad, ["a", "b"]),
            lambda: run.vote("which?", ["a", bad]),
            lambda: run.collect(bad),
            lambda: run.redis(("SET", run.key("k"), bad)),
        ):
            try:
                await ask()
            except MeshError as error:
                refusals.append(type(error).__name__)
        try:
            run.set_status(word=bad)
        except MeshError:
            refusals.append("status")
        try:
            run.continue_as_new(word=bad)
        except MeshError:
            refusals.append("again")
        return len(refusals)

    run = await mesh.start("asks")
    await run_until_idle(mesh, agent)
    assert await run.result(30) == len(refusals) == 12
    assert [record["what"] for record in await run.history()] == ["start", "end"]


# -- what comes in


@pytest.mark.parametrize("field", ["correlation", "traceparent", "by", "a header", "via"])
async def test_entry_with_invalid_utf_8_is_dead_lettered(mesh: Mesh, redis: Redis, field: str) -> None:
    agent = Agent("taker")

    @agent.capability("take")
    async def take(n: int) -> int:
        return n

    await redis.xadd(mesh.keys.tasks("take"), {"payload": '{"n": 1}', field.encode(): b"caf\xe9"})
    good = await mesh.enqueue("take", n=2)
    await run_until_idle(mesh, agent)
    assert await good.result(30) == 2
    (letter,) = [one async for one in mesh.dead.letters()]
    assert letter.reason == "invalid_payload"
    assert letter.error == (
        f"the field {field!r} of the Redis stream entry is not UTF-8 text; the client that sent this task or "
        "message must encode field names and values as UTF-8"
    )


async def test_run_with_invalid_utf_8_input_fails(mesh: Mesh, redis: Redis) -> None:
    agent = Agent("runner")

    @agent.workflow("take")
    async def take(run: Run, n: str) -> str:
        return n

    entry = await redis.xadd(mesh.keys.runs("take"), {"payload": b'{"n": "caf\xe9"}'})
    good = await mesh.start("take", n="x")
    await run_until_idle(mesh, agent)
    assert await good.result(30) == "x"
    (bad,) = [head for head in await mesh.runs() if head.id != good.id]
    assert bad.state == "failed", entry
    assert "not UTF-8" in bad.fields["error"]


@pytest.mark.parametrize("what", ["step", "child", "task"])
async def test_unencodable_error_message_is_escaped(mesh: Mesh, what: str) -> None:
    agent = Agent("failing")

    def fail(*_: Any) -> None:
        raise FileNotFoundError(BAD[0] + BAD[1])

    @agent.capability("fail")
    async def task() -> None:
        fail()

    @agent.workflow("kid")
    async def kid(run: Run) -> None:
        fail()

    @agent.workflow("parent")
    async def parent(run: Run) -> str:
        try:
            await (run.step(fail) if what == "step" else run.child("kid") if what == "child" else run.call("fail"))
        except (StepFailed, TaskDead) as error:
            return str(error)
        return ""

    run = await mesh.start("parent")
    await run_until_idle(mesh, agent)
    assert "FileNotFoundError: caf\\udce9\\ud83d" in await run.result(30)
