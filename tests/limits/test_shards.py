"""Limits on a sharded mesh are stored in the first shard and apply to tasks in every shard."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from streammesh import Agent, Mesh, Reject, Run, Unique
from streammesh.errors import StepFailed, StoreUnavailable, TaskCancelled, TaskDead, TaskFailed
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.tasks import limited_capabilities, proxies
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=6) as mesh:
        yield mesh


class Asker:
    """An agent with the capability `ask`, of which two run at once, and what it has done."""

    def __init__(self) -> None:
        self.agent = Agent("ann", slots=8)
        self.agent.limit("api", concurrency=2)
        self.begun: list[int] = []
        self.running = self.most = 0
        self.go_on = asyncio.Event()
        self.go_on.set()

        @self.agent.capability("ask", limits=["api"])
        async def ask(n: int) -> int:
            self.begun.append(n)
            self.running += 1
            self.most = max(self.most, self.running)
            await asyncio.sleep(0.002)
            await self.go_on.wait()
            self.running -= 1
            if n == 404:
                raise Reject("no such number")
            if n < 0:
                raise ValueError("less than nothing")
            return n

        @self.agent.workflow("survey")
        async def survey(run: Run, first: int) -> list[int]:
            return await run.map("ask", [{"n": first + n} for n in range(3)])

        @self.agent.workflow("doubt")
        async def doubt(run: Run) -> str:
            try:
                await run.call("ask", n=-1)
            except StepFailed as error:
                return str(error)
            return ""


async def test_limit_applies_across_shards(mesh: Mesh) -> None:
    asker = Asker()
    async with working(mesh, asker.agent), asyncio.timeout(30):
        tasks = await mesh.enqueue_many("ask", [{"n": n} for n in range(10)])
        assert {mesh.keys.shard_of(task.id) for task in tasks} == {0}  # type: ignore[union-attr]
        tasks += [await mesh.enqueue("ask", n=n, id=f"t{n}") for n in range(10, 20)]
        assert len({mesh.keys.shard_of(f"t{n}") for n in range(10, 20)}) > 3
        runs = [await mesh.start("survey", first=first) for first in range(20, 35, 3)]
        await mesh.store.command("XADD", mesh.keys.tasks("ask", shard=3), "*", "payload", '{"n": 35}')
        assert await mesh.results(tasks) == list(range(20))
        assert [n for run in runs for n in await run.result()] == list(range(20, 35))
        await eventually(lambda: 35 in asker.begun)
    assert sorted(asker.begun) == list(range(36)), "each has run once"
    assert asker.most == 2


async def test_strictly_ordered_tasks_start_in_enqueue_order_across_shards(mesh: Mesh) -> None:
    agent, begun = Agent("ann"), []
    agent.limit("chat", each="key", strict=True)

    @agent.capability("say", limits=["chat"])
    async def say(n: int) -> None:
        begun.append(n)

    async with working(mesh, agent), asyncio.timeout(20):
        await mesh.results([await mesh.enqueue("say", n=n, key="ada") for n in range(40)])
    assert begun == list(range(40))


async def test_limited_task_failure_reaches_the_caller_and_leaves_one_dead_letter(mesh: Mesh) -> None:
    asker = Asker()
    id = on_another_shard(mesh)
    async with working(mesh, asker.agent), asyncio.timeout(20):
        assert "less than nothing" in await (await mesh.start("doubt", id="doubt-1")).result()
        task = await mesh.enqueue("ask", n=-2, id=id)
        with pytest.raises(TaskDead, match="less than nothing"):
            await task.result()
        letters = [letter.id async for letter in mesh.dead.letters("ask")]
        assert len(letters) == 2
        assert id in letters
        # Once more is new work.
        assert await mesh.queue.retry([id]) == [f"ok {id}"]
        with pytest.raises(TaskDead):
            await mesh.task(id).result()
        assert asker.begun.count(-2) == 2


async def test_task_waiting_for_a_limit_stored_on_another_shard_can_be_explained_and_cancelled(mesh: Mesh) -> None:
    asker = Asker()
    asker.go_on.clear()
    ids = [f"t{n}" for n in range(99) if mesh.keys.shard_of(f"t{n}")][:3]
    async with working(mesh, asker.agent), asyncio.timeout(20):
        tasks = [await mesh.enqueue("ask", n=n, id=id) for n, id in enumerate(ids)]
        await eventually(lambda: len(asker.begun) == 2)
        (last,) = {0, 1, 2} - set(asker.begun)
        explainer = TaskExplainer(mesh.store, mesh.keys)

        async def waits() -> bool:
            text = (await explainer.explain(ids[last])).text
            return f"as task {mesh.keys.work_of(ids[last])}, which" in text and "limit api: 2 of 2 in use" in text

        await eventually(waits)
        assert await tasks[last].cancel() == "ok"
        asker.go_on.set()
        assert await mesh.results([one for one in tasks if one is not tasks[last]]) is not None
        with pytest.raises(TaskCancelled):
            await tasks[last].result()

        async def gone() -> bool:
            return (await mesh.task(mesh.keys.work_of(ids[last])).record()).state == "cancelled"

        await eventually(gone)
    assert last not in asker.begun


def on_another_shard(mesh: Mesh) -> str:
    return next(f"t{n}" for n in range(99) if mesh.keys.shard_of(f"t{n}"))


async def test_forwarded_task_keeps_its_priority_and_its_rejection(mesh: Mesh) -> None:
    async with working(mesh, Asker().agent):
        task = await mesh.enqueue("ask", n=404, id=on_another_shard(mesh), priority="high")
        with pytest.raises(TaskFailed, match="no such number"):
            await task.result(30)
    assert (await mesh.task(mesh.keys.work_of(task.id)).record()).fields["priority"] == "high"


async def test_cancelling_the_proxy_cancels_the_forwarded_task(mesh: Mesh) -> None:
    asker = Asker()
    asker.go_on.clear()
    async with working(mesh, asker.agent):
        task = await mesh.enqueue("ask", n=1, id=on_another_shard(mesh))
        await eventually(lambda: asker.begun)
        await mesh.task(mesh.keys.work_of(task.id)).cancel()
        with pytest.raises(TaskCancelled):
            await task.result(30)


async def unavailable(*args, **options):
    raise StoreUnavailable("the first shard is down")


@pytest.mark.parametrize("method", ["has", "forward"])
async def test_forwarding_is_repeated_after_an_outage_of_the_first_shard(mesh: Mesh, monkeypatch, method) -> None:
    monkeypatch.setattr(limited_capabilities, "CACHE_TTL_S", 0)
    asker, owner = Asker(), type(mesh.queue.limited if method == "has" else mesh.queue)
    task, real = await mesh.enqueue("ask", n=1, id=on_another_shard(mesh)), getattr(owner, method)

    async def once(*args):
        monkeypatch.setattr(owner, method, real)
        await unavailable()

    monkeypatch.setattr(owner, method, once)
    async with working(mesh, asker.agent):
        assert await task.result(30) == 1
    assert (asker.begun, getattr(owner, method)) == ([1], real)
    assert await mesh.task(mesh.keys.work_of(task.id)).result(30) == 1


async def test_known_limits_outlast_an_outage_and_unknown_ones_are_not_guessed(mesh: Mesh, monkeypatch) -> None:
    monkeypatch.setattr(limited_capabilities, "CACHE_TTL_S", 0)
    has = mesh.queue.limited.has
    async with working(mesh, Asker().agent):
        assert (await has("ask"), await has("free")) == (True, False)
    with monkeypatch.context() as outage:
        outage.setattr(type(mesh.store), "command", unavailable)
        assert (await has("ask"), await has("free")) == (True, False)
        with pytest.raises(StoreUnavailable):
            await has("unknown")


async def is_forwarded(mesh: Mesh, id: str) -> bool:
    return bool(await mesh.store.command("EXISTS", mesh.keys.task(mesh.keys.work_of(id))))


@pytest.mark.parametrize("noted", [True, False], ids=["current", "agent-of-0.6"])
async def test_forwarded_task_holds_its_unique_key_until_its_handler_starts(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, noted: bool
) -> None:
    monkeypatch.setattr(proxies, "FORWARDING_CHECKS", 3000)
    asker, unique = Asker(), Unique(on_another_shard(mesh), until="started")
    asker.go_on.clear()
    async with working(mesh, asker.agent):
        await mesh.limits.set("api", concurrency=0)
        first, *others = [await mesh.enqueue("ask", n=1, unique=unique) for _ in range(20)]
        await eventually(lambda: is_forwarded(mesh, first.id))
        others.append(await mesh.enqueue("ask", n=1, unique=unique))
        assert {task.id for task in others} == {first.id}
        await mesh.limits.set("api", concurrency=1)
        await eventually(lambda: asker.begun)
        if not noted:
            await mesh.store.command("HDEL", mesh.keys.task(first.id), "proxy")
        later = [await mesh.enqueue("ask", n=2, unique=unique) for _ in range(3)]
        asker.go_on.set()
        assert [task.created for task in later] == [True, False, False]
        assert await mesh.results([first, later[0]]) == [1, 2]


async def test_forwarded_task_that_has_not_started_is_replaced(mesh: Mesh) -> None:
    asker, unique = Asker(), Unique(on_another_shard(mesh), until="started", then="replace")
    async with working(mesh, asker.agent):
        await mesh.limits.set("api", concurrency=0)
        first = await mesh.enqueue("ask", n=1, unique=unique)
        await eventually(lambda: is_forwarded(mesh, first.id))
        second = await mesh.enqueue("ask", n=2, unique=unique)
        await mesh.limits.reset("api")
        assert await second.result(30) == 2
    assert asker.begun == [2]


async def test_task_that_started_before_its_limit_was_declared_frees_its_unique_key(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, begun, go_on = Agent("ann"), asyncio.Event(), asyncio.Event()
    unique = Unique(on_another_shard(mesh), until="started")

    @agent.capability("ask")
    async def ask() -> None:
        begun.set()
        await go_on.wait()

    async with working(mesh, agent):
        await mesh.enqueue("ask", unique=unique)
        await eventually(begun.is_set)
        monkeypatch.setattr(mesh.queue.limited, "has", AsyncMock(return_value=True))
        second = await mesh.enqueue("ask", unique=unique, delay=3600)
        go_on.set()
        assert second.created
        await second.cancel()


@pytest.mark.parametrize("route", [{"to": "ann"}, {"to": "absent"}, {"affinity": "chat-1"}], ids=str)
async def test_routed_call_of_a_run_fails_in_every_shard(mesh: Mesh, route: dict[str, str]) -> None:
    asker = Asker()

    @asker.agent.workflow("routed")
    async def routed(run: Run) -> str:
        with pytest.raises(StepFailed) as raised:
            await run.call("ask", {"n": 1}, **route)
        return str(raised.value)

    ids = {mesh.keys.shard_of(f"r{n}"): f"r{n}" for n in range(100)}
    assert len(ids) == mesh.keys.shards
    async with working(mesh, asker.agent), asyncio.timeout(30):
        for run in [await mesh.start("routed", id=id) for id in ids.values()]:
            assert "if its capability has limits; remove to= and affinity=" in await run.result()
    assert asker.begun == []
