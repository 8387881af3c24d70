"""A keyword that is both an option and a parameter never leaves the function running with the parameter's default."""

import asyncio
import inspect
from datetime import UTC, datetime

import pytest

from streammesh import Agent, Run, TaskContext
from streammesh.errors import InvalidPayload, MeshError, RunFailed, StepFailed
from streammesh.sync import Mesh as SyncMesh
from streammesh.testing import run_until_idle, working
from streammesh.wire.task_options import CALL_KEYWORDS

pytestmark = [pytest.mark.everywhere, pytest.mark.leaves_work, pytest.mark.parametrize("mesh", [1, 4], indirect=True)]

AMBIGUOUS = "is ambiguous, because it is both an option of the call and a parameter of"
COMMON = {"id": "a", "delay": 0, "at": datetime(2020, 1, 1, tzinfo=UTC), "deadline": 3600, "headers": {"a": "b"}}
COMMON |= {"durability": "primary"}
TASK = COMMON | {"priority": "high", "to": None, "key": "k", "cost": 2, "unique": "u", "debounce": 0.001}
TASK |= {"strategy": "pull", "affinity": None}
RUN = COMMON | {"version": 1, "on_conflict": "fail", "signals": [], "retention": 3600}
CHILD = {"id": "a", "version": 1, "wait": True, "close": "cancel"}
AUCTION = {"window": 0.01, "confirm": 5, "score": {"eta": 1}, "min_score": -1, "fallback": "queue", "deadline": 3600}


def taking(name, *first):
    """Return a function that returns its parameter ``name``."""

    async def function(*_, **fields):
        return fields.get(name, "default")

    kind = inspect.Parameter
    leading = [kind(each, kind.POSITIONAL_OR_KEYWORD) for each in first]
    function.__signature__ = inspect.Signature([*leading, kind(name, kind.KEYWORD_ONLY, default="default")])
    return function


def shop(limits=()):
    agent = Agent("shop", gossip=False)
    agent.limit("few", concurrency=5)
    for name in {*TASK, *RUN, *CHILD, *AUCTION, "timeout"}:
        agent.capability(f"task.{name}", limits=limits)(taking(name))
        agent.workflow(f"run.{name}")(taking(name, "run"))

    @agent.workflow("caller")
    async def caller(run: Run, method: str, target: str, options: dict, payload: dict | None = None):
        try:
            return await getattr(run, method)(target, payload, **options)
        except StepFailed as error:
            return str(error)

    return agent


async def outcome(handle):
    try:
        return await handle.result(30)
    except MeshError as error:
        return str(error)


async def test_every_option_of_every_call_fails_the_work_unless_there_is_a_payload(mesh):
    assert {*TASK, "timeout"} == {*CALL_KEYWORDS}
    wrong, right = [], []
    for call, kind, options in (
        (mesh.enqueue, "task", TASK),
        (mesh.start, "run", RUN),
        (mesh.auction, "task", AUCTION),
    ):
        for name, value in options.items():
            wrong.append((name, await call(f"{kind}.{name}", **{name: value})))
            other = {"id": "b", "unique": "v", "debounce": None}.get(name, value)
            right.append(await call(f"{kind}.{name}", {}, **{name: other}))
    in_runs = {name: TASK[name] for name in ("deadline", "priority", "headers", "key", "cost")}
    for method, kind, options in (
        ("call", "task", in_runs),
        ("child", "run", CHILD),
        ("auction", "task", AUCTION),
        ("auction", "task", {"window": 2.0}),  # the option's default
    ):
        for name, value in options.items():
            input = {"method": method, "target": f"{kind}.{name}", "options": {name: value}}
            wrong.append((name, await mesh.start("caller", input)))
            right.append(await mesh.start("caller", input | {"payload": {}}))
    wrong.append(("timeout", waiting := asyncio.ensure_future(mesh.call("task.timeout", timeout=60))))
    await asyncio.sleep(0)
    async with working(mesh, shop()):
        with pytest.raises(MeshError, match=f"timeout= {AMBIGUOUS}"):
            await waiting
        for name, handle in wrong[:-1]:
            assert f"{name}= {AMBIGUOUS}" in await outcome(handle)
        assert {await outcome(handle) for handle in right} == {"default"}


async def test_the_call_raises_if_an_agent_on_its_client_has_the_function(mesh):
    async with working(mesh, shop()):
        for call in (mesh.enqueue, mesh.call, mesh.auction, mesh.start):
            with pytest.raises(InvalidPayload, match=f"^id= {AMBIGUOUS}"):
                await call("run.id" if call == mesh.start else "task.id", id="a")
        assert [*await mesh.tasks(), *await mesh.runs()] == []
        assert await mesh.call("task.priority", {"priority": "urgent"}, priority="high") == "urgent"
        assert await mesh.call("task.priority", id="a") == "default"
        run = await mesh.start("caller", method="start_child", target="run.wait", options={})
        assert await mesh.run(await run.result(30)).result(30) == "default"


async def test_the_mistake_outlives_a_proxy_a_replay_and_a_retry(mesh):
    def enqueue():
        with SyncMesh.connect(mesh.url, namespace=mesh.namespace) as client:
            return [client.enqueue("task.id", id=f"task-{n}").id for n in range(4)]

    tasks, run = [*map(mesh.task, await asyncio.to_thread(enqueue))], await mesh.start("run.id", id="a")
    for again in (False, True):
        if again:
            await mesh.store.command("DEL", mesh.keys.task(tasks[0].id))
            for letter in [letter async for letter in mesh.dead.letters()]:
                await mesh.dead.replay(letter)
            await run.retry()
        await run_until_idle(mesh, shop(["few"]), timers=True)
        for task in tasks:
            record = await task.record()
            assert (record.state, record.fields["reason"], AMBIGUOUS in record.error) == (
                "dead",
                "invalid_payload",
                True,
            )
        with pytest.raises(RunFailed, match=AMBIGUOUS):
            await run.result(0)


async def test_a_debounced_task_follows_its_last_call_and_no_handler_sees_the_field(mesh):
    agent = Agent("shop")

    @agent.capability("ticket")
    def ticket(ctx: TaskContext, priority: str = "low"):
        return [priority, dict(ctx.headers)]

    task = await mesh.enqueue("ticket", priority="high", debounce=60)
    await mesh.enqueue("ticket", {}, debounce=60)
    other = await mesh.enqueue("ticket", id="a")
    await run_until_idle(mesh, agent, timers=True)
    assert await mesh.results([task, other]) == [["low", {}]] * 2


async def test_an_open_run_continues_if_a_deployment_adds_such_a_parameter(mesh):
    before, after = Agent("before"), Agent("after")

    @before.workflow("order")
    async def order(run: Run, steps: bool):
        return await (run.call("absent") if steps else run.signal("go"))

    @after.workflow("order")
    async def changed(run: Run, steps: bool, deadline: int = 0):
        return await order(run, steps)

    after.capability("absent")(lambda: "done")
    runs = [await mesh.start("order", steps=steps, deadline=3600) for steps in (True, False)]
    await run_until_idle(mesh, before, timers=False)
    await runs[1].signal("go", "done")
    await run_until_idle(mesh, after, timers=False)
    assert await mesh.results(runs, timeout=0) == ["done"] * 2
