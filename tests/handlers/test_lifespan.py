"""Lifespans, injected resources, `around` middleware, and schedules that are declared with decorators."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import anyio
import pytest
import tenacity

from streammesh import Agent, Ballot, Mesh, Message, Run, TaskContext, Work, injected
from streammesh.agent.runs import run_executor
from streammesh.errors import ConfigError, RunFailed, TaskDead
from streammesh.handlers import around, lifespan_scope
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]


def at_the_top(pool: Any = injected) -> None: ...


class Pool:
    def __init__(self) -> None:
        self.open = True


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


async def test_handlers_receive_the_resource_that_a_lifespan_yields(mesh: Mesh) -> None:
    agent, pools = Agent("shop"), []

    @agent.lifespan
    async def database() -> AsyncIterator[Pool]:
        pools.append(Pool())
        yield pools[-1]
        pools[-1].open = False

    @agent.lifespan
    async def place(mesh: Mesh) -> AsyncIterator[dict[str, Any]]:
        yield {"mesh": mesh.namespace}

    @agent.capability("by-annotation")
    async def by_annotation(pool: Pool, n: int) -> bool:
        return pool.open and n == 1

    @agent.capability("by-default")
    def by_default(n: int, pool: Pool = injected, where: dict = injected) -> str:
        return f"{pool.open} {where['mesh'] == mesh.namespace}"

    async with working(mesh, agent):
        assert await mesh.call("by-annotation", n=1, timeout=10) is True
        assert await mesh.call(by_default, n=1) == "True True"
        assert [pool.open for pool in pools] == [True]
    assert [pool.open for pool in pools] == [False]
    async with working(mesh, agent):
        assert len(pools) == 2, "each serving has its own"


async def test_agent_fails_to_start_if_a_lifespan_resource_is_missing_or_broken(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("a")
    async def a(pool: Pool = injected) -> None: ...

    with pytest.raises(ConfigError, match=r"needs pool \(a Pool\), which no @agent"):
        await agent.serve(mesh)

    @agent.lifespan
    async def broken() -> AsyncIterator[Pool]:
        if mesh.namespace:
            raise OSError("no route to the database")
        yield Pool()

    with pytest.raises(OSError, match="no route"):
        await agent.serve(mesh)
    assert await mesh.agents() == []
    with pytest.raises(ConfigError, match="one yield"):
        agent.lifespan(a)  # type: ignore[type-var]
    with pytest.raises(ConfigError, match=r"cannot take a lifespan resource, but its parameter 'pool'"):
        agent.capability("b", isolation="rq")(at_the_top)


async def test_middleware_wraps_tasks_runs_and_steps(mesh: Mesh) -> None:
    agent, seen = Agent("shop"), []

    @agent.around
    async def traced(work: Work) -> AsyncIterator[None]:
        try:
            yield
        except BaseException as error:
            seen.append((work.kind, work.name, type(error).__name__))
            raise
        seen.append((work.kind, work.name, "ok"))

    @agent.capability("work")
    async def work(bad: bool = False) -> int:
        if bad:
            raise LookupError("gone")
        return 1

    @agent.capability("plain")
    def plain() -> int:
        return 2

    def step() -> int:
        return 3

    @agent.workflow("all")
    async def everything(run: Run, bad: bool = False) -> int:
        if bad:
            raise ValueError("no")
        return int(await run.step(step)) + await run.call(plain)

    async with working(mesh, agent):
        assert await mesh.call(work) + await mesh.call(plain) == 3
        with pytest.raises(TaskDead, match="LookupError: gone"):
            await mesh.call(work, bad=True)
        assert seen == [("task", "work", "ok"), ("task", "plain", "ok"), ("task", "work", "LookupError")]
        seen.clear()
        assert await (await mesh.start(everything)).result(10) == 5
        with pytest.raises(RunFailed, match="ValueError: no"):
            await (await mesh.start(everything, bad=True)).result(10)
    assert seen.count(("step", "step", "ok")) == 1
    assert ("run", "all", "ok") in seen


async def test_error_keeps_its_cause_through_middleware(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.around
    async def nothing(work: Work) -> AsyncIterator[None]:
        yield

    by_cause = tenacity.Retrying(stop=tenacity.stop_after_attempt(2), retry=tenacity.retry_if_exception_cause_type())

    @agent.capability("fetch", retry=by_cause)
    async def fetch() -> None:
        raise RuntimeError("no page") from ConnectionResetError("by the peer")

    async with working(mesh, agent):
        with pytest.raises(TaskDead) as raised:
            await mesh.call("fetch", timeout=10)
    assert raised.value.attempts == 2
    assert "ConnectionResetError: by the peer" in raised.value.detail


@pytest.mark.parametrize("hangs", ["before", "after"])
async def test_hanging_middleware_times_out_only_the_affected_task_of_a_batch(mesh: Mesh, hangs: str) -> None:
    agent = Agent("shop")

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        await asyncio.sleep(3600 * (work.id == "before"))
        yield
        await asyncio.sleep(3600 * (work.id == "after"))

    # To wait for others is not the time of a task.
    @agent.batch("insert", wait=0.4, timeout=0.3)
    async def insert(rows: list[dict[str, int]]) -> None: ...

    async with working(mesh, agent):
        healthy = await mesh.enqueue("insert")
        with pytest.raises(TaskDead, match=r"took longer than 0\.3 s"):
            await mesh.call("insert", id=hangs, timeout=10)
        await healthy.result(10)


async def test_middleware_error_fails_only_its_own_task(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        if work.name == "bad":
            raise OSError("no session")
        yield

    @agent.capability("bad")
    async def bad() -> None: ...

    @agent.capability("good")
    async def good() -> int:
        return 1

    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="OSError: no session"):
            await mesh.call(bad)
        assert await mesh.call(good) == 1


async def test_schedule_decorators_register_their_schedules(mesh: Mesh) -> None:
    def shop(*, with_report: bool) -> Agent:
        agent = Agent("shop")

        @agent.every(minutes=5, input={"n": 1})
        @agent.capability("clean")
        async def clean(n: int) -> None: ...

        @agent.workflow("report")
        async def report(run: Run) -> None: ...

        if with_report:
            agent.cron("0 7 * * mon-fri", tz="Europe/Berlin")(report)
        return agent

    async with working(mesh, shop(with_report=True)), working(mesh, shop(with_report=True)):
        found = {one.name: one.fields for one in await mesh.schedules.all()}
        assert found["clean"]["every"] == "300"
        assert (found["report"]["cron"], found["report"]["tz"]) == ("0 7 * * mon-fri", "Europe/Berlin")
        assert {one["revision"] for one in found.values()} == {"1"}
        assert await mesh.schedules.stale(await mesh.agents()) == []
    async with working(mesh, shop(with_report=False)):
        assert [one.name for one in await mesh.schedules.stale(await mesh.agents())] == ["report"]
    assert await mesh.schedules.stale(await mesh.agents()) == [], "nobody knows while no agent of that name lives"


def test_schedule_decorator_rejects_undeclared_functions_and_duplicate_names() -> None:
    agent = Agent("shop")

    async def loose() -> None: ...

    with pytest.raises(ConfigError, match=r"put it above @agent.capability"):
        agent.cron("@daily")(loose)
    agent.capability("a")(loose)
    agent.every(hours=1)(loose)
    with pytest.raises(ConfigError, match="already has a schedule 'a'"):
        agent.every(hours=2)(loose)
    assert agent.schedules["a"].options == {"every": timedelta(hours=1)}


async def test_handler_can_be_called_with_a_test_context() -> None:
    async def handler(ctx: TaskContext, n: int) -> int:
        ctx.progress(n, total=3)
        return n * ctx.attempt

    seen: list[Any] = []
    context = TaskContext.fake(attempt=2, headers={"user": "7"}, progress=seen.append)
    assert await handler(context, 3) == 6
    assert (seen, context.headers["user"], context.agent) == ([{"done": 3, "total": 3}], "7", "test.1")


async def test_resources_are_injected_into_listeners_voters_and_steps_but_not_workflows(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.lifespan
    async def database() -> AsyncIterator[Pool]:
        yield Pool()

    @agent.on("ask")
    async def ask(_: Message, pool: Pool = injected) -> bool:
        return pool.open

    @agent.votes("open")
    async def vote(_: Ballot, pool: Pool = injected) -> str:
        return "yes" if pool.open else "no"

    def store(n: int, pool: Pool = injected) -> bool:
        return pool.open and n == 1

    @agent.workflow("order")
    async def order(run: Run) -> bool:
        return await run.step(store, 1)

    async with working(mesh, agent):
        assert await mesh.request("ask", timeout=10) is True
        assert (await mesh.vote("open?", ["yes", "no"], topic="open", deadline=10)).winner == "yes"
        assert await (await mesh.start("order")).result(10) is True
    with pytest.raises(ConfigError, match="is injected"):

        @agent.workflow("wrong")
        async def wrong(run: Run, pool: Pool = injected) -> None: ...

    @agent.on("tell")
    async def tell(_: Message, where: dict = injected) -> None: ...

    with pytest.raises(ConfigError, match=r"tell needs where \(a dict\), which no @agent.lifespan yields"):
        await agent.serve(mesh)


async def test_middleware_is_retried_after_a_setup_error_and_then_receives_the_workflow_exception(mesh: Mesh) -> None:
    agent, seen, away = Agent("shop"), [], [True]

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        if away and away.pop():
            raise ConnectionError("the database is away")
        try:
            yield
        except ValueError as error:
            seen.append((work.kind, str(error)))
            raise

    @agent.workflow("fails")
    async def fails(run: Run) -> None:
        raise ValueError("no pens left")

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match="no pens left"):
            await (await mesh.start("fails")).result(20)
        await eventually(lambda: seen == [("run", "no pens left")])


async def test_background_task_failure_in_middleware_does_not_fail_the_run(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    """A TaskGroup cancels the run, whose code is not to blame."""
    agent, away = Agent("shop"), [True]

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        async def keep() -> None:
            if work.kind == "run" and away and away.pop():
                raise ConnectionError("the database is away")

        async with asyncio.TaskGroup() as group:
            group.create_task(keep())
            yield

    @agent.workflow("sells")
    async def sells(run: Run) -> str:
        return await run.signal("sold")

    async with working(mesh, agent):
        run = await mesh.start("sells")
        await eventually(lambda: "the database is away" in caplog.text)
        await run.signal("sold", "a pen")
        assert await run.result(20) == "a pen"


async def test_run_gets_stuck_if_middleware_setup_keeps_failing(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_executor, "MAX_MIDDLEWARE_FAILURES", 1)
    agent, away = Agent("shop"), [True]

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        if away:
            raise ConnectionError("the database is away")
        yield

    @agent.workflow("waits")
    async def waits(run: Run) -> None: ...

    async with working(mesh, agent):
        run = await mesh.start("waits")

        async def stuck() -> bool:
            return (await run.head()).state == "stuck"

        await eventually(stuck, timeout=30)
        cause = await RunExplainer(mesh.store, mesh.keys).explain(run.id)
        assert "middleware (@agent.around) failed 1 times: ConnectionError: the database is away" in cause.text
        await run.terminate()


async def test_agent_stops_although_its_lifespan_hangs_on_startup_or_shutdown(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lifespan_scope, "SLOW_STARTUP_S", 0.01)
    agent, begun = Agent("shop", grace=0.1), asyncio.Event()

    @agent.lifespan
    async def slow(mesh: Mesh) -> AsyncIterator[Pool]:
        begun.set()
        if closes:
            yield Pool()
        await asyncio.Event().wait()
        yield Pool()

    @agent.capability("anything")
    async def anything() -> None: ...

    closes = False
    async with asyncio.timeout(10):
        serving = asyncio.create_task(agent.serve(mesh))
        await begun.wait()
        await eventually(lambda: "has not started yet: its lifespan slow has been opening" in caplog.text)
        agent.stop()
        await serving
        closes = True
        async with working(mesh, agent):
            pass


@pytest.mark.parametrize("when", ["opens", "closes"])
async def test_agent_stops_although_a_lifespan_ignores_cancellation(mesh: Mesh, when: str) -> None:
    agent, begun, enough = Agent("shop", grace=0.1), asyncio.Event(), asyncio.Event()
    agent.capability("anything")(lambda: 1)

    async def polls() -> None:
        begun.set()
        while not enough.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await enough.wait()

    @agent.lifespan
    async def prices() -> AsyncIterator[Pool]:
        polling = asyncio.create_task(polls())
        if when == "opens":
            await polling
        yield Pool()
        polling.cancel()
        await polling

    async with asyncio.timeout(20):
        serving = asyncio.create_task(agent.serve(mesh))
        await (begun.wait() if when == "opens" else eventually(lambda: agent.serving))
        agent.stop()
        await serving
    assert not enough.is_set()
    enough.set()


async def test_lifespan_receives_resources_from_earlier_lifespans(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.lifespan
    async def pool() -> AsyncIterator[Pool]:
        yield Pool()

    @agent.lifespan
    async def orders(pool: Pool, own: Mesh, other: Pool = injected) -> AsyncIterator[dict[str, Any]]:
        yield {"pool": pool.open, "same": pool is other, "mesh": own is mesh}

    @agent.capability("look")
    async def look(found: dict = injected) -> dict[str, Any]:
        return dict(found)

    async with working(mesh, agent):
        assert await mesh.call("look", timeout=10) == {"pool": True, "same": True, "mesh": True}

    early = Agent("early")
    early.capability("look")(lambda: None)

    @early.lifespan
    async def too_early(pool: Pool) -> AsyncIterator[int]:
        yield 1

    with pytest.raises(ConfigError, match=r"too_early needs pool \(a Pool\), which no earlier @agent.lifespan yields"):
        await early.serve(mesh)


@pytest.mark.parametrize("anyio_group", [True, False])
async def test_agent_drains_when_a_background_task_of_its_lifespan_fails(
    mesh: Mesh, anyio_group: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The group cancels whoever has opened it, by anyio until it is closed: tasks at work are not cut off."""
    agent, at_work, failed = Agent("shop", grace=20), asyncio.Event(), asyncio.Event()

    async def refresh() -> None:
        await at_work.wait()
        failed.set()
        raise OSError("the login server is away")

    @agent.lifespan
    async def token() -> AsyncIterator[Pool]:
        if anyio_group:
            async with anyio.create_task_group() as group:
                group.start_soon(refresh)
                yield Pool()
        else:
            async with asyncio.TaskGroup() as other:
                other.create_task(refresh())
                yield Pool()

    @agent.capability("slow")
    async def slow() -> str:
        at_work.set()
        await failed.wait()
        # The agent is cancelled at each turn of the loop now.
        for _ in range(20):
            await asyncio.sleep(0)
        return str(agent.serving and agent.serving.card.state)

    serving = asyncio.create_task(agent.serve(mesh))
    assert await mesh.call("slow", timeout=20) == "draining"
    assert "a lifespan ends early: a task in its task group failed" in caplog.text
    with pytest.raises(ExceptionGroup) as caught:
        await serving
    assert caught.group_contains(OSError, match="the login server is away")
    assert await mesh.agents() == []


async def test_slot_stays_taken_while_a_handler_thread_runs_on_after_a_middleware_timeout(mesh: Mesh) -> None:
    agent, go = Agent("a", slots=1), threading.Event()

    @agent.around
    async def limited(work: Work) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(0.1 if work.name == "hangs" else None):
                yield
        except TimeoutError:
            raise LookupError("too late") from None

    @agent.capability("hangs")
    def hangs() -> None:
        go.wait(30)

    @agent.capability("healthy")
    def healthy() -> int:
        return 1

    async def behind() -> tuple[str, ...]:
        return (await mesh.agents())[0].behind

    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="too late"):
            await mesh.call("hangs", id="h", timeout=10)
        task = await mesh.enqueue("healthy")
        assert await eventually(behind) == ("h",)
        assert (await task.record()).state == "queued"
        go.set()
        assert await task.result(10) == 1


async def test_agent_logs_a_hint_if_step_middleware_waits_for_a_lock_that_run_middleware_holds(
    mesh: Mesh, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(around, "SLOW_MIDDLEWARE_S", 0.01)
    agent, pool = Agent("a"), asyncio.Semaphore(1)

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        async with pool:
            yield

    @agent.workflow("order")
    async def order(run: Run) -> int:
        return await run.step(int)

    async with working(mesh, agent):
        run = await mesh.start("order")
        await eventually(lambda: asyncio.sleep(0, 'only if work.kind != "run"' in caplog.text))
        pool.release()
        assert await run.result(10) == 0


async def test_injected_parameter_of_unknown_type_raises_config_error(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.lifespan
    async def database() -> AsyncIterator[int]:
        yield 1

    async def count(pool: Any = injected) -> None: ...

    count.__annotations__["pool"] = "unknown.Pool"
    agent.capability("count")(count)
    with pytest.raises(ConfigError, match="needs pool, whose type is unknown"):
        await agent.serve(mesh)
