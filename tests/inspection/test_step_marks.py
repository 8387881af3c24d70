"""A run's steps show compensations and what a fork inherited, and hide the engine's own records."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from pathlib import Path

import streammesh
from streammesh import Agent, Mesh, Run
from streammesh.inspection.runs.run_history import RunHistory, RunSteps
from streammesh.runs.engine.journal_records import is_user_patch
from streammesh.testing import run_until_idle
from streammesh.wire.times import iso


def reserve() -> None: ...
def release() -> None: ...


async def read(mesh: Mesh, id: str) -> RunSteps:
    return await RunHistory(mesh.store, mesh.keys).read(id)


async def test_only_the_steps_of_compensations_are_marked_and_only_user_patches_are_listed(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("move")
    async def move(cents: int) -> None: ...

    @agent.workflow("buy")
    async def buy(run: Run) -> None:
        async def alongside() -> None:
            await run.signal("go")
            await run.step(reserve)

        async def refund() -> None:
            await asyncio.gather(run.call(move, -1), run.call(move, -2))
            await sibling

        run.patched("undo-coupons")
        sibling = asyncio.create_task(alongside())
        async with run.saga() as saga:
            saga.undo(release)
            await saga.back()
            await run.call(move, 3)
        with suppress(LookupError):
            async with run.saga() as saga:
                saga.undo(lambda: refund())
                raise LookupError
        await run.step(reserve)

    run = await mesh.start("buy", id="r")
    await run_until_idle(mesh, agent)
    await run.signal("go")
    await run_until_idle(mesh, agent)
    await run.result(30)
    seen = await read(mesh, "r")
    assert any(record.get("name") == "undo-as-step" for record in seen.records)
    assert [(step.name, step.compensation) for step in seen.steps] == [
        *(("undo-coupons", False), ("release", True), ("move", False), ("move", True), ("move", True)),
        *(("go", False), ("reserve", False), ("reserve", False)),
    ]


async def test_a_skipped_signal_is_followed_by_its_reason(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("count")
    async def count(run: Run) -> None:
        await run.signal("add", as_type=int)

    await (await mesh.start("count", id="r")).signal("add", "seven")
    await run_until_idle(mesh, agent)
    signal, invalid = (await read(mesh, "r")).steps
    assert (signal.name, invalid.what, invalid.state) == ("add", "invalid", "rejected")
    assert "got a string" in invalid.error


def test_no_mark_of_the_engine_is_taken_for_a_user_patch() -> None:
    source = "".join(path.read_text() for path in Path(streammesh.__path__[0], "runs").rglob("*.py"))
    names = re.findall(r'\bmark\(f?"([^"]+)"', source)
    assert "large-values" in names
    assert [name for name in names if is_user_patch({"path": f"patched/{name}", "name": name})] == []


async def test_steps_of_a_fork_do_not_include_the_time_before_the_fork(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("buy")
    async def buy(run: Run) -> None:
        for _ in range(3):
            await run.step(reserve)

    run = await mesh.start("buy", id="r0")
    for number in range(3):
        await run_until_idle(mesh, agent)
        steps, started = (await read(mesh, run.id)).steps, (await run.head()).fields["started_at"]
        assert [step.inherited for step in steps] == [index < number for index in range(3)]
        assert iso(steps[number].began or 0) == started
        began = [step.began for step in steps[: number + 1]]
        if number < 2:
            run = await run.fork(f"reserve.{number + 1}", id=f"r{number + 1}")
            assert [step.began for step in (await read(mesh, run.id)).steps] == began


async def test_activations_of_a_child_are_not_attempts(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("wait")
    async def wait(run: Run) -> None:
        await run.signal("go")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.child("wait", id="child")

    await mesh.start("order", id="r")
    await run_until_idle(mesh, agent)
    await mesh.run("r:child").signal("go")
    await run_until_idle(mesh, agent)
    (child,) = (await read(mesh, "r")).steps
    assert (child.attempt, child.attempts) == (2, 0)
