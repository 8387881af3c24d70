"""Work is not given up while an agent that may take it is overdue, but has not been declared dead.

An outage that outlasts the lease expires every agent's card, and work can resume before the next heartbeats.
"""

from __future__ import annotations

import pytest

from streammesh import Agent, Refuse, Run
from streammesh.errors import TaskDead
from streammesh.registry.registry import Registry
from streammesh.runs.run_store import Journal
from tests.support.eventually import eventually
from tests.support.serving import at_work

pytestmark = pytest.mark.anyio


def shop(name):
    agent = Agent(name)

    @agent.workflow("order")
    async def order(run: Run):
        if name == "new":
            await run.step(lambda: "checked")
        await run.signal("go")
        return name

    async def old():
        return name

    async def new(coupon: str):
        return name

    agent.capability("price")(new if name == "new" else old)
    return agent


@pytest.fixture
def sparing(monkeypatch):
    """Sweeps declare no agent dead until `undo()`, as after an outage."""
    expire = Registry.expire
    monkeypatch.setattr(Registry, "expire", lambda self, limit, **options: expire(self, 0, **options))
    return monkeypatch


async def add_overdue_agent(mesh):
    await mesh.store.command("ZADD", mesh.keys.agents, 1, "new.99")


async def field_of(mesh, key, name, accepts):
    async def reached():
        return accepts(await mesh.store.command("HGET", key, name))

    await eventually(reached, what=f"the field {name} of {key} changes")


async def run_of_new_code(mesh):
    async with at_work(mesh, shop("new")):
        run = await mesh.start("order")
        await field_of(mesh, mesh.keys.run(run.id), "state", lambda state: state == "parked")
    await run.signal("go")
    return run


async def second_attempt(mesh, task):
    await field_of(mesh, mesh.keys.task(task.id), "attempt", lambda attempt: int(attempt or 0) > 1)


@pytest.mark.parametrize("returns", [True, False])
async def test_mismatched_run_waits_for_an_overdue_agent(mesh, serve, sparing, returns):
    run = await run_of_new_code(mesh)
    await add_overdue_agent(mesh)
    await serve(shop("old"))
    await field_of(mesh, mesh.keys.run(run.id), "misfits", bool)
    if returns:
        await serve(shop("new"))
        assert await run.result(30) == "new"
    else:
        sparing.undo()
        await field_of(mesh, mesh.keys.run(run.id), "state", lambda state: state == "stuck")


@pytest.mark.parametrize("returns", [True, False])
async def test_task_for_other_code_waits_for_an_overdue_agent(mesh, serve, sparing, returns):
    await add_overdue_agent(mesh)
    task = await mesh.enqueue("price", {"coupon": "spring"})
    await serve(shop("old"))
    await second_attempt(mesh, task)
    if returns:
        await serve(shop("new"))
        assert await task.result(30) == "new"
    else:
        sparing.undo()
        with pytest.raises(TaskDead, match="coupon"):
            await task.result(30)


async def test_task_for_other_code_waits_for_a_late_agent_that_still_has_its_card(mesh, serve):
    async with at_work(mesh, new := shop("new")):
        key = mesh.keys.agent(new.serving.id)
        await field_of(mesh, key, "state", lambda state: state == "ready")
        card = await mesh.store.command("HGETALL", key)
    await mesh.store.command("HSET", mesh.keys.agent("new.99"), *card)
    await add_overdue_agent(mesh)
    task = await mesh.enqueue("price", {"coupon": "spring"})
    await serve(shop("old"))
    await second_attempt(mesh, task)
    await serve(shop("new"))
    assert await task.result(30) == "new"


async def test_refused_task_is_offered_again_while_every_card_is_missing(mesh, serve, sparing):
    agent, attempts = Agent("busy", lease=600), []

    @agent.capability("print")
    async def print_():
        attempts.append(await mesh.store.command("DEL", mesh.keys.agent(id)))
        if len(attempts) == 1:
            raise Refuse("no paper")
        return "printed"

    id = await serve(agent)
    assert await (await mesh.enqueue("print")).result(30) == "printed"


@pytest.mark.quick_heartbeats
async def test_run_that_was_handed_over_is_not_logged_as_lost(mesh, sparing, monkeypatch, caplog):
    run, give_up, done = await run_of_new_code(mesh), Journal.give_up, []

    async def slow_reply(self, agent, *args):
        # The long backoff keeps the agent from claiming the run again.
        await mesh.store.command("HSET", mesh.keys.run(run.id), "tries", 20)
        status, beats = await give_up(self, agent, *args, wait=600), set()
        try:
            await field_of(mesh, mesh.keys.agent(agent), "beat_at", lambda at: beats.add(at) or len(beats) > 3)
        finally:
            done.append(status)
        return status

    monkeypatch.setattr(Journal, "give_up", slow_reply)
    await add_overdue_agent(mesh)
    async with at_work(mesh, shop("old")):
        await eventually(lambda: done)
    assert "is lost" not in caplog.text
