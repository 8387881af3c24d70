"""Parent close policies, task groups, at-most-once steps and continue-as-new."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidName, RunCancelled, RunFailed
from streammesh.testing.until_idle import run_until_idle
from tests.support.library import library, reaches, whats
from tests.support.run_ids import made
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def parents() -> tuple[Agent, list[str]]:
    """An agent with a child that waits, and what the child did when it was asked to stop."""
    agent, cleaned = library(), list[str]()

    @agent.workflow("kid")
    async def kid(run: Run) -> str:
        try:
            return f"heard {await run.signal('word')}"
        except asyncio.CancelledError:
            cleaned.append(run.id)
            raise

    return agent, cleaned


# -- children


@pytest.mark.parametrize("close", ["cancel", "terminate", "abandon"])
@pytest.mark.parametrize("waits", [True, False], ids=["waited-for", "detached"])
async def test_close_policy_decides_what_happens_to_a_child_when_its_parent_ends(
    mesh: Mesh, serve: Serve, close: Any, waits: bool
) -> None:
    agent, cleaned = parents()

    @agent.workflow("parent")
    async def parent(run: Run) -> str:
        if waits:
            waiting = asyncio.create_task(run.child("kid", id="kid", close=close))
            await run.signal("end")
            return str(waiting.done())
        detached = await run.child("kid", id="kid", wait=False, close=close)
        await run.signal("end")
        return str(detached)

    await serve(agent)
    run = await mesh.start("parent", id="p")
    kid = mesh.run("p:kid")
    await reaches(run, "parked")
    await reaches(kid, "parked")
    await run.signal("end")
    assert await run.result(10) == ("False" if waits else "p:kid")
    if close == "abandon":
        await kid.signal("word", "it")
        assert await kid.result(10) == "heard it"
    else:
        with pytest.raises(RunCancelled, match="its parent" if close == "cancel" else "terminated with its parent"):
            await kid.result(10)
    assert cleaned == (["p:kid"] if close == "cancel" else [])


async def test_parent_continues_after_its_detached_child_ends(mesh: Mesh, serve: Serve) -> None:
    agent, _ = parents()

    @agent.workflow("parent")
    async def parent(run: Run) -> Any:
        detached = await run.child("kid", wait=False)
        return [detached, await run.signal("end")]

    await serve(agent)
    run = await mesh.start("parent", id="p")
    await reaches(run, "parked")
    kid = await made(mesh, "p", "kid.0")
    await mesh.run(kid).signal("word", 1)
    assert await mesh.run(kid).result(10) == "heard 1"
    await run.signal("end", 2)
    assert await run.result(10) == [kid, 2]


async def test_replacement_parent_cannot_take_over_a_running_child_of_the_old_run(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("post")

    @agent.workflow("mails")
    async def mails(run: Run, day: int) -> int:
        await run.signal("go on")
        return day

    @agent.workflow("report")
    async def report(run: Run, day: int) -> str:
        return await run.child("mails", day=day, id="mails", wait=day > 1)

    await serve(agent)
    first = await mesh.start("report", day=1, id="report")
    child = mesh.run(await first.result(10))
    second = await mesh.start("report", day=2, id="report", on_conflict="replace")
    with pytest.raises(RunFailed, match="belongs to an earlier run with the ID report; give the new child"):
        await second.result(10)
    await child.signal("go on")
    assert await child.result(10) == 1


async def test_child_run_awaited_twice_is_cancelled_only_when_both_awaits_are_cancelled(
    mesh: Mesh, serve: Serve
) -> None:
    agent, cleaned = parents()

    @agent.workflow("parent")
    async def parent(run: Run) -> Any:
        first, second = (asyncio.create_task(run.child("kid", id="kid")) for _ in range(2))
        await run.signal("one")
        first.cancel()
        await run.signal("two")
        if not await run.signal("both"):
            return await second
        second.cancel()
        return await run.signal("end")

    await serve(agent)
    for both in (False, True):
        run = await mesh.start("parent", id=f"p-{both}")
        kid = mesh.run(f"{run.id}:kid")
        await reaches(run, "parked")
        await reaches(kid, "parked")
        await run.signal("one")
        await run.signal("two")
        await run.signal("both", both)
        if both:
            # Nobody waits for it any more.
            with pytest.raises(RunCancelled):
                await kid.result(10)
            await run.signal("end", "ended")
            assert await run.result(10) == "ended"
        else:
            await reaches(run, "parked")
            assert cleaned == []
            await kid.signal("word", "it")
            assert await run.result(10) == "heard it"


# -- groups


async def test_failure_in_a_task_group_cancels_the_other_calls(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("group")
    async def group(run: Run, catch: bool) -> Any:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run.call("nobody-does-this"))
                tasks.create_task(run.sleep(86_400))
                tasks.create_task(run.call("refuse"))
        except BaseExceptionGroup as several:
            if not catch:
                raise
            return [type(one).__name__ for one in several.exceptions]

    await serve(agent)
    run = await mesh.start("group", catch=True, id="g")
    assert await run.result(10) == ["StepFailed"]
    assert (await run.head()).open == {}
    assert (await mesh.task(await made(mesh, "g", "0:nobody-does-this.0")).record()).state == "cancelled"
    with pytest.raises(RunFailed, match="ExceptionGroup"):
        await (await mesh.start("group", catch=False)).result(10)


@pytest.mark.parametrize("how", ["group", "gather", "task"])
async def test_continue_as_new_works_from_any_asyncio_task(mesh: Mesh, serve: Serve, how: str) -> None:
    agent = library()

    @agent.workflow("rounds")
    async def rounds(run: Run, n: int = 0) -> int:
        async def step() -> int:
            doubled = await run.call("double", n=n)
            if n < 2:
                run.continue_as_new(n=n + 1)
            return int(doubled)

        if how == "group":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run.call("double", n=0))
                last = tasks.create_task(step())
            return last.result()
        if how == "gather":
            return (await asyncio.gather(run.call("double", n=0), step()))[1]
        return await asyncio.create_task(step())

    await serve(agent)
    run = await mesh.start("rounds")
    assert await run.result(10) == 4
    assert (await run.head()).fields["generation"] == "2"


# -- steps at most once, and what a start brings


async def test_at_most_once_step_is_journaled_before_it_runs(mesh: Mesh, serve: Serve) -> None:
    agent, seen = library(), list[list[str]]()

    async def charge(id: str) -> str:
        seen.append(await whats(mesh.run(id)))
        return "charged"

    @agent.workflow("pay")
    async def pay(run: Run) -> str:
        return str(await run.step(charge, run.id, at_most_once=True))

    await serve(agent)
    run = await mesh.start("pay")
    assert await run.result(10) == "charged"
    assert seen == [["start", "begin"]]
    assert await whats(run) == ["start", "begin", "step", "end"]


async def test_signals_passed_to_start_are_journaled_with_the_start_timestamp(mesh: Mesh, serve: Serve) -> None:
    run = await mesh.start("anything", signals=[("go", 1), ("go", {"a": [2]})])
    start, first, second = await run.history()
    assert first == {"what": "signal", "name": "go", "payload": 1, "at": start["at"]}
    assert second["payload"] == {"a": [2]}
    await run.terminate()


async def test_parking_inside_a_saga_runs_no_compensation(mesh: Mesh, serve: Serve) -> None:
    agent, done = library(), list[str]()

    @agent.capability("do")
    async def do(what: str) -> None:
        done.append(what)

    @agent.workflow("travel")
    async def travel(run: Run) -> str:
        async with run.saga() as saga:
            await run.call("do", what="book")
            saga.undo(run.call, "do", what="cancel")
            await run.signal("go")
        return "travelled"

    await serve(agent)
    run = await mesh.start("travel")
    await reaches(run, "parked")
    await run.signal("other")
    await reaches(run, "parked")
    await run.signal("go")
    assert await run.result(10) == "travelled"
    assert done == ["book"]


async def test_run_id_is_limited_to_80_characters_and_the_longest_id_still_allows_nested_child_runs(mesh: Mesh) -> None:
    """Ids that grow too long are shortened behind the part that decides the shard; a run that would leave no room is
    refused.
    """
    agent = Agent("far")

    @agent.capability("a-capability-with-a-name-of-its-own")
    async def work(n: int) -> int:
        return n + 1

    @agent.workflow("long")
    async def long(run: Run, depth: int) -> int:
        deeper: int = await run.child("long", depth=depth - 1) if depth else 0
        return int(await run.call("a-capability-with-a-name-of-its-own", n=deeper))

    run = await mesh.start("long", depth=6, id="r" * 80)
    await run_until_idle(mesh, agent)
    assert await run.result(timeout=10) == 7
    with pytest.raises(InvalidName, match="before the first colon"):
        await mesh.start("long", depth=0, id="r" * 81)
