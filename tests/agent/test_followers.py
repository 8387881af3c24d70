"""While its agent lives, code that still executes has not ended. The work that follows it waits, for a bounded time."""

import asyncio
import itertools
import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from streammesh import Agent, Reject, Run, TaskContext, Unique
from streammesh.agent.claiming import slots
from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.agent.runs import local_steps
from streammesh.agent.tasks import task_executor
from streammesh.errors import StepFailed, TaskCancelled, TaskDead
from streammesh.testing import assert_replays, run_until_idle, working
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded
log, may_end = [], threading.Event()


def blocking(**_) -> None:
    log.append("began")
    may_end.wait(60)
    log.append("ended")


async def in_thread(**_) -> None:
    await asyncio.to_thread(blocking)


async def cleaning(**_) -> None:
    log.append("began")
    try:
        await eventually(may_end.is_set, 60)
    finally:
        await eventually(may_end.is_set, 60)
        log.append("ended")


async def follow(**_) -> None:
    log.append("followed")


each_code = pytest.mark.parametrize("code", [blocking, in_thread, cleaning])


@pytest.fixture(autouse=True)
def _reset(monkeypatch):
    # Without a follower, code is abandoned immediately. With one, no bound ends the wait.
    monkeypatch.setattr(slots, "seconds_to_stop", lambda claim: 60 if claim.is_awaited else 0)
    log.clear()
    may_end.clear()
    yield
    may_end.set()


def far_id(mesh):
    """An ID in the last shard, from which limited tasks are forwarded."""
    return next(id for n in itertools.count() if mesh.keys.shard_of(id := f"order-{n}") == mesh.keys.shards - 1)


def shop(code, **options):
    agent = Agent("shop", grace=0)
    agent.limit("one", concurrency=1)
    agent.capability("charge", retries=0, **options)(code)
    agent.capability("follow")(follow)
    agent.capability("next", limits=["one"])(follow)
    agent.capability("ping")(lambda: None)

    @agent.workflow("buy")
    async def buy(run: Run, local: bool = False, seconds: float | None = None) -> None:
        async with run.saga() as saga:
            saga.undo(run.step, follow)
            await (run.step(code) if local else run.call("charge", deadline=seconds))

    return agent


async def assert_follower_waits(mesh, agent, *, is_task=True):
    if is_task:
        await eventually(lambda: any(claim.stopping for claim in agent.serving.parts.tasks.settler.held.values()))
    # A follower that does not wait starts during these calls.
    for _ in range(30):
        agent.serving.parts.wakeup.within(0)
        await mesh.call("ping")
    assert log == ["began"]
    may_end.set()
    await eventually(lambda: len(log) == 3)
    assert log == ["began", "ended", "followed"]


@each_code
@pytest.mark.parametrize("limits", [[], ["one"]], ids=["plain", "limited"])
@pytest.mark.parametrize("reason", ["cancel", "timeout", pytest.param("deadline", marks=pytest.mark.full)])
async def test_a_compensation_waits_for_a_task(mesh, code, limits, reason):
    async with working(mesh, agent := shop(code, limits=limits, timeout=1 if reason == "timeout" else None)):
        run = await mesh.start("buy", id=far_id(mesh), seconds=4 if reason == "deadline" else None)
        await eventually(lambda: log)
        if reason == "cancel":
            await run.cancel()
        await assert_follower_waits(mesh, agent)
        await mesh.results([run], raising=False)


@each_code
async def test_a_compensation_waits_for_a_local_step(mesh, code):
    async with working(mesh, agent := shop(code)):
        run = await mesh.start("buy", local=True)
        await eventually(lambda: log)
        await run.cancel()
        await assert_follower_waits(mesh, agent, is_task=False)
        await mesh.results([run], raising=False)


@pytest.mark.parametrize("other", ["task", "saga", "child"])
@pytest.mark.parametrize("moment", ["together", "during the wait"])
@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_other_work_is_cancelled_while_a_compensation_waits(mesh, other, moment, is_taken_over):
    def make_agent():
        agent = shop(blocking)

        @agent.workflow("ship")
        async def ship(run: Run, other: str = "task") -> None:
            async with run.saga() if other == "saga" else nullcontext():
                await (run.child(ship) if other == "child" else run.call("unserved"))

        @agent.workflow("order")
        async def order(run: Run) -> None:
            async def reserve():
                async with run.saga() as saga:
                    saga.undo("follow")
                    step = asyncio.ensure_future(run.step(blocking))
                    try:
                        await run.signal("give up")
                    finally:
                        step.cancel()
                    raise Reject("sold out")

            await asyncio.gather(reserve(), ship(run, other), return_exceptions=True)

        return agent

    async def is_cancelled():
        return (await task.record()).state == "cancelled"

    async with working(mesh, make_agent()):
        run = await mesh.start("order")
        task = mesh.task((await eventually(lambda: mesh.tasks("queued")))[0].id)
        await eventually(lambda: log)
        if moment == "during the wait":
            await run.signal("give up")
            for _ in range(10):
                await mesh.call("ping")
        await run.cancel()
        await eventually(is_cancelled, 20)
        assert log == ["began"]
        if not is_taken_over:
            may_end.set()
            await mesh.results([run], raising=False)
    may_end.set()
    await eventually(lambda: "ended" in log)
    await run_until_idle(mesh, agent := make_agent())
    assert ((await run.head()).state, log) == ("cancelled", ["began", "ended", "followed"])
    assert_replays(agent, await run.history())


@each_code
@pytest.mark.parametrize("reason", ["cancel", "replace", "timeout"])
async def test_the_next_task_under_a_limit_waits(mesh, code, reason):
    async with working(mesh, agent := shop(code, limits=["one"], timeout=1 if reason == "timeout" else None)):
        task = await mesh.enqueue("charge", unique=far_id(mesh))
        await eventually(lambda: log)
        following = await mesh.enqueue("next")
        if reason == "cancel":
            assert (await task.cancel()).startswith("running")
        elif reason == "replace":
            await (await mesh.enqueue("charge", unique=Unique(far_id(mesh), then="replace"), delay=600)).cancel()
        await assert_follower_waits(mesh, agent)
        await mesh.results([task, following], raising=False)


@pytest.mark.parametrize("where", ["option", "middleware"])
async def test_a_failure_task_waits_after_a_timeout(mesh, where):
    agent = shop(blocking, on_failure="follow", timeout=1 if where == "option" else None)

    @agent.around
    async def limit_time(work):
        async with asyncio.timeout(1 if (where, work.name) == ("middleware", "charge") else None):
            yield

    async with working(mesh, agent):
        await mesh.enqueue("charge")
        await assert_follower_waits(mesh, agent)


@each_code
async def test_a_task_without_a_follower_ends_while_its_code_runs(mesh, code):
    async with working(mesh, shop(code)):
        task = await mesh.enqueue("charge")
        await eventually(lambda: log)
        await task.cancel()
        with pytest.raises(TaskCancelled):
            await task.result(20)
        may_end.set()
        await eventually(lambda: "ended" in log)


@each_code
@pytest.mark.parametrize("local", [False, True])
async def test_the_wait_is_bounded_and_then_warns(mesh, code, local, monkeypatch, caplog):
    monkeypatch.undo()
    monkeypatch.setattr(slots, "FOLLOWER_WAIT_S", 0.05)
    monkeypatch.setattr(local_steps, "FOLLOWER_GRACE_S", 0.05)
    async with working(mesh, shop(code)):
        run = await mesh.start("buy", local=local)
        await eventually(lambda: log)
        await run.cancel()
        await mesh.results([run], raising=False)
        assert (log, "may overlap a compensation" in caplog.text) == (["began", "followed"], True)
        may_end.set()
        await eventually(lambda: "ended" in log)


@pytest.mark.parametrize(
    ("reason", "bounds"), [("CANCEL", [25, 25, 25]), ("TIMEOUT", [1, 10, 25]), ("DEADLINE", [5, 10, 25])]
)
def test_the_bound_follows_from_the_reason_and_the_time_that_the_attempt_has_run(reason, bounds, monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(slots, "time", Mock(monotonic=lambda: 1000.0))
    for seconds, bound in zip((0.1, 10, 600), bounds, strict=True):
        claim = Claim(0, "charge", "1-0", "id", 1, "", {}, began=1000 - seconds, stopping=StopReason[reason])
        assert slots.seconds_to_stop(claim) == 1
        claim.has_follower = True
        assert slots.seconds_to_stop(claim) == bound


async def test_the_end_of_a_drain_ends_the_wait(mesh):
    async with working(mesh, agent := shop(blocking, on_failure="follow")):
        task = await mesh.enqueue("charge")
        await eventually(lambda: log)
        await task.cancel()
        await eventually(lambda: agent.serving.parts.tasks.settler.find(task.id).stopping)
    assert ((await task.record()).state, log) == ("cancelled", ["began"])
    may_end.set()
    await eventually(lambda: "ended" in log)


async def test_a_unique_task_that_is_being_cancelled_swallows_no_request(mesh):
    async with working(mesh, shop(blocking, limits=["one"])):
        old = await mesh.enqueue("charge", unique=far_id(mesh))
        await eventually(lambda: log)
        await old.cancel()
        new = await mesh.enqueue("charge", unique=far_id(mesh))
        may_end.set()
        await new.result(30)
        await mesh.results([old], raising=False)
    assert log == ["began", "ended"] * 2


async def test_an_overdue_unique_task_swallows_no_request(mesh, mesh_clock):
    old = await mesh.enqueue("follow", unique="export", deadline=60)
    await mesh_clock.jump(seconds=61)
    assert (await mesh.enqueue("follow", unique="export")).created
    await run_until_idle(mesh, shop(blocking))
    assert ((await old.record()).state, log) == ("expired", ["followed"])


async def test_a_limited_task_keeps_the_type_of_its_error(mesh):
    class NoFunds(Reject): ...

    def decline():
        raise NoFunds("empty")

    @(agent := shop(decline, limits=["one"])).workflow("try")
    async def attempt(run: Run) -> str | None:
        try:
            return await run.call("charge")
        except StepFailed as error:
            return error.error_type

    async with working(mesh, agent):
        assert await (await mesh.start("try", id=far_id(mesh))).result(30) == "NoFunds"


def fail_in_thread(ctx: TaskContext) -> None:
    ctx.progress(3)
    raise OSError("reset")


async def fail_on_loop(ctx: TaskContext) -> None:
    fail_in_thread(ctx)


@pytest.mark.parametrize("code", [fail_in_thread, fail_on_loop])
async def test_the_last_progress_is_stored_although_the_handler_raises_next(mesh, code, monkeypatch):
    monkeypatch.setattr(task_executor, "FLUSH_PROGRESS_S", 60)
    tasks = await mesh.enqueue_many("charge", [{}] * 20)
    async with working(mesh, shop(code)):
        assert {*map(type, await mesh.results(tasks, raising=False))} == {TaskDead}
    assert [(await task.record()).progress for task in tasks] == [{"done": 3}] * 20
