"""A value that fails validation reaches a running workflow, and no other work in that run is repeated."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from dataclasses import dataclass

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent import lifecycle
from streammesh.errors import InvalidPayload, StepFailed, UpdateFailed
from streammesh.runs.run_store import Commit, Journal
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@dataclass
class Stop:
    by: str


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("value", ["signal", "update", "result"])
async def test_invalid_signal_update_or_task_result_does_not_restart_a_running_step(
    mesh: Mesh, serve: Serve, value: str, once: bool
) -> None:
    agent, begun, go = Agent("a"), [], threading.Event()

    def charge() -> None:
        begun.append(1)
        go.wait(30)

    @agent.capability("look")
    async def look() -> Stop:
        return {"who": "x"}  # type: ignore[return-value]

    @agent.workflow("order")
    async def order(run: Run) -> str:
        @run.update("add")
        def add(count: int) -> int:
            return count

        charging = asyncio.create_task(run.step(charge, at_most_once=once))
        if (await run.signal("stop", as_type=Stop)).by == "result":
            with contextlib.suppress(InvalidPayload, StepFailed):
                await run.call(look)
        await run.step(go.set)
        await charging
        return "done"

    await serve(agent)
    run = await mesh.start("order")
    await eventually(lambda: asyncio.sleep(0, begun))
    if value == "signal":
        await run.signal("stop", {"who": "x"})
    elif value == "update":
        with pytest.raises(UpdateFailed):
            await run.update("add", count="3")
    await run.signal("stop", {"by": value})
    assert (await run.result(30), begun) == ("done", [1])


@pytest.mark.parametrize("releases", [1, 2])
async def test_invalid_signal_during_a_journal_write_is_skipped_and_the_run_continues(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, releases: int
) -> None:
    commit, sent = Journal.commit, list[int]()

    async def behind_a_signal(journal: Journal, me: str, one: Commit) -> list[str]:
        if one.records and not sent:
            sent.append(1)
            await mesh.run(one.id).signal("stop", {"who": "x"})
        return await commit(journal, me, one)

    async def order(run: Run) -> str:
        return (await run.signal("stop", as_type=Stop, timeout=60)).by

    monkeypatch.setattr(Journal, "commit", behind_a_signal)
    shapes = iter(("old", "new"))
    monkeypatch.setattr(lifecycle, "shapes", lambda _: next(shapes))
    for _ in range(releases):
        agent = Agent("a")
        agent.workflow("order")(order)
        await serve(agent)
    run = await mesh.start("order")

    async def left_out() -> bool:
        return (await run.head()).state in ("parked", "stuck")

    await eventually(left_out)
    await run.signal("stop", {"by": "ada"})
    assert await run.result(20) == "ada"


@pytest.mark.parametrize("steps", [0, 600], ids=["short journal", "long journal"])
async def test_invalid_signal_is_skipped_if_the_agent_that_it_was_left_to_stops(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, steps: int
) -> None:
    # The other agent leaves before it claims the run, so the run returns with the same journal.
    others = [["old.9"]]
    monkeypatch.setattr(Journal, "untried", lambda *_, **__: asyncio.sleep(0, others.pop() if others else []))
    agent = Agent("new")

    @agent.workflow("order")
    async def order(run: Run) -> str:
        for _ in range(steps):
            await run.step(int)
        return (await run.signal("stop", as_type=Stop)).by

    async def parked() -> bool:
        return (await run.head()).state == "parked"

    await serve(agent)
    run = await mesh.start("order")
    await eventually(parked)
    await run.signal("stop", {"who": "x"})
    await eventually(lambda: asyncio.sleep(0, "skipped a signal" in caplog.text or "is stuck" in caplog.text))
    await run.signal("stop", {"by": "ada"})
    assert (await run.result(20), others) == ("ada", [])
    assert "interrupted" not in caplog.text


@pytest.mark.parametrize("once", [False, True])
async def test_run_that_gets_an_invalid_signal_during_a_drain_finishes_on_another_agent(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture, once: bool
) -> None:
    old, new, begun, go = Agent("old"), Agent("new"), threading.Event(), threading.Event()

    def charge() -> None:
        begun.set()
        go.wait(20)

    async def order(run: Run) -> str:
        charging = asyncio.create_task(run.step(charge))
        await run.signal("first")
        beside = asyncio.gather(run.sleep(0.01), run.step(int, at_most_once=once))
        stop = await run.signal("stop", as_type=Stop)
        await asyncio.gather(charging, beside)
        return stop.by

    async def draining() -> bool:
        return (await mesh.agents())[0].state == "draining"

    old.workflow("order")(order), new.workflow("order")(order)
    await serve(old)
    run = await mesh.start("order")
    await asyncio.to_thread(begun.wait, 20)
    old.stop()
    await eventually(draining)
    await run.signal("first")
    await run.signal("stop", {"who": "x"})
    await eventually(lambda: asyncio.sleep(0, "skipped a signal" in caplog.text))
    go.set()
    await serve(new)
    await run.signal("stop", {"by": "ada"})
    assert await run.result(10) == "ada"
