"""Run methods that are called from a step function or a callback instead of from workflow code."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal, localcontext
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StepFailed
from tests.support.library import library
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

#: The calls that a step's function may want of the run, by name.
WISHES: dict[str, Callable[[Run], Any]] = {
    "uuid": lambda run: run.uuid(),
    "random": lambda run: run.random(),
    "now": lambda run: run.now(),
    "call": lambda run: run.call("double", n=1),
    "map": lambda run: run.map("double", [{"n": 1}]),
    "step": lambda run: run.step(len, "x"),
    "child": lambda run: run.child("kid"),
    "sleep": lambda run: run.sleep(0.01),
    "signal": lambda run: run.signal("x"),
    "signal in time": lambda run: run.signal("x", timeout=1),
    "vote": lambda run: run.vote("which?", ["a", "b"]),
    "collect": lambda run: run.collect("x"),
    "auction": lambda run: run.auction("double"),
    "agents": lambda run: run.agents("double"),
    "redis": lambda run: run.redis(("SET", run.key("x"), 1)),
    "patched": lambda run: run.patched("x"),
    "set_status": lambda run: run.set_status(x=1),
    "continue_as_new": lambda run: run.continue_as_new(),
}


@pytest.mark.parametrize("blocking", [False, True])
async def test_run_method_called_from_a_step_raises_and_is_not_journaled(
    mesh: Mesh, serve: Serve, blocking: bool
) -> None:
    agent = library()

    @agent.workflow("asks")
    async def asks(run: Run) -> dict[str, str]:
        async def wish(name: str) -> Any:
            asked = WISHES[name](run)
            return str(await asked) if asyncio.iscoroutine(asked) else str(asked)

        def blocks(name: str) -> Any:
            asked = WISHES[name](run)
            return asyncio.run(asked) if asyncio.iscoroutine(asked) else str(asked)

        said = {}
        for name in WISHES:
            try:
                said[name] = str(await run.step(blocks if blocking else wish, name))
            except StepFailed as error:
                said[name] = str(error)
        return said

    await serve(agent)
    run = await mesh.start("asks")
    said = await run.result(30)
    assert {name for name, text in said.items() if "only workflow code may use the Run" in text} == set(WISHES)
    history = await run.history()
    assert {record["what"] for record in history} == {"start", "step", "end"}
    assert (await run.head()).fields.get("status") in (None, "{}")


async def test_asyncio_callback_in_a_workflow_gets_different_uuids_and_random_numbers_than_the_workflow(
    mesh: Mesh, serve: Serve
) -> None:
    agent = library()

    @agent.workflow("calls_back")
    async def calls_back(run: Run) -> list[Any]:
        loop, log = asyncio.get_running_loop(), [str(run.uuid()), run.random().random()]

        def back(_: object) -> None:
            log.extend((str(run.uuid()), run.random().random()))
            loop.call_later(0.02, log.append, "later")

        waiting = asyncio.ensure_future(run.sleep(0.01))
        waiting.add_done_callback(back)
        await waiting
        await run.sleep(0.05)
        return log

    await serve(agent)
    run = await mesh.start("calls_back")
    log = await run.result(10)
    assert len(set(map(str, log))) == len(log) == 5
    assert log[-1] == "later"


async def test_steps_see_the_context_variables_of_their_workflow(mesh: Mesh, serve: Serve) -> None:
    agent, tenant = Agent("sums"), ContextVar("tenant", default="public")

    def third() -> str:
        return f"{tenant.get()} {Decimal(1) / 3}"

    async def on_the_loop() -> str:
        return third()

    @agent.workflow("sum")
    async def total(run: Run) -> list[str]:
        tenant.set("acme")
        with localcontext() as context:
            context.prec = 3
            return [await run.step(third), await run.step(on_the_loop)]

    await serve(agent)
    assert await (await mesh.start("sum")).result(10) == ["acme 0.333"] * 2
    assert tenant.get() == "public"
