"""Mixed code versions, repeatedly failing activations, clock jumps and large commits."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import MeshError, RunFailed, StepFailed
from streammesh.runs.engine.execution import Execution
from streammesh.runs.run_store import Commit, Journal
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


def clerk(name: str, new: bool, slots: int = 4) -> Agent:
    """An agent with the old code, or with the new one, which has a step more behind a patch."""
    agent = Agent(name, slots=slots)

    @agent.workflow("order")
    async def order(run: Run) -> str:
        if new and run.patched("checked"):
            await run.step(lambda: "checked")
        for _ in range(4):
            await run.signal("go")
            await run.step(lambda: None)
        return "done"

    return agent


async def serving(url: str, namespace: str, *agents: Agent) -> list[asyncio.Task[None]]:
    async def work(agent: Agent) -> None:
        async with Mesh.connect(url, namespace=namespace, patience=None) as own:
            await agent.serve(own)

    return [asyncio.create_task(work(agent)) for agent in agents]


async def ready(mesh: Mesh, count: int) -> None:
    async def there() -> bool:
        return sum(agent.state == "ready" for agent in await mesh.agents()) == count

    await eventually(there)


@pytest.mark.full
async def test_mixed_old_and_new_agents_finish_every_run(url: str, namespace: str) -> None:
    agents = [clerk("old", False), clerk("older", False), clerk("new", True)]
    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = await serving(url, namespace, *agents)
        await ready(mesh, 3)
        runs = [await mesh.start("order", id=f"r{n}") for n in range(12)]

        async def rests() -> bool:
            return all([(await run.head()).state in ("parked", "succeeded") for run in runs])

        for _ in range(4):
            await eventually(rests, timeout=20)
            for run in runs:
                await run.signal("go")
        assert await asyncio.gather(*(run.result(25) for run in runs)) == ["done"] * 12
        patched = [any(record["what"] == "patched" for record in await run.history()) for run in runs]
        assert any(patched), "no run was begun by the new code"
        for agent in agents:
            agent.stop()
        await asyncio.gather(*working)


async def test_run_gets_stuck_if_no_agent_has_workflow_code_that_matches_the_journal(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        new, old, older = clerk("new", True), clerk("old", False), clerk("older", False)
        working = await serving(url, namespace, new)
        run = await mesh.start("order", id="r")

        async def parked() -> bool:
            return (await run.head()).state == "parked"

        await eventually(parked)
        new.stop()
        await asyncio.gather(*working)
        working = await serving(url, namespace, old, older)
        await ready(mesh, 2)
        await run.signal("go")

        async def stuck() -> bool:
            return (await run.head()).state == "stuck"

        await eventually(stuck, timeout=20)
        head = await run.head()
        assert "the journal has step '<lambda>' at path '-lambda-.0'" in head.fields["error"]
        assert len(head.fields["misfits"].split()) == 1, "one has tried, and the last one made it stuck"
        # A third one, with the code that fits: an operator lets it go on.
        fits = clerk("new", True)
        working += await serving(url, namespace, fits)
        for agent in (old, older):
            agent.stop()
        await ready(mesh, 1)
        await run.resume()
        for _ in range(3):
            await run.signal("go")
        assert await run.result(20) == "done"
        fits.stop()
        await asyncio.gather(*working)


@pytest.mark.full
async def test_run_whose_activation_always_fails_gets_stuck_without_affecting_other_runs(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    former = Journal.commit

    async def commit(self: Journal, agent: str, commit: Commit) -> list[str]:
        if commit.id.startswith("bad"):
            raise MeshError("the server cannot do this")
        return await former(self, agent, commit)

    monkeypatch.setattr(Journal, "commit", commit)
    agent = Agent("clerk")
    steps: list[int] = []

    @agent.workflow("bad")
    async def bad(run: Run) -> None:
        await run.sleep(60)

    @agent.workflow("good")
    async def good(run: Run) -> int:
        for n in range(6):
            await run.step(steps.append, n)
            await run.sleep(0.01)
        return 6

    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = await serving(url, namespace, agent)
        runs = [await mesh.start("good") for _ in range(10)]
        worse = [await mesh.start("bad", id=f"bad-{n}") for n in range(3)]
        assert await asyncio.gather(*(run.result(20) for run in runs)) == [6] * 10
        assert len(steps) == 60, "a step of an innocent run was executed again"
        for run in worse:

            async def stuck(run: Any = run) -> bool:
                return (await run.head()).state == "stuck"

            await eventually(stuck, timeout=20)
            assert "could not be executed 3 times" in (await run.head()).fields["error"]
        agent.stop()
        await asyncio.gather(*working)


async def test_clock_jump_does_not_lengthen_later_timers(url: str, namespace: str) -> None:
    """A year ahead for a moment, as one record says: later sleeps are as long as they say."""
    agent = Agent("clerk")

    @agent.workflow("sleeper")
    async def sleeper(run: Run) -> str:
        await run.signal("go")
        for _ in range(3):
            await run.sleep(0.05)
        async with asyncio.timeout(30):
            await run.sleep(0.01)
        return "awake"

    async with Mesh.connect(url, namespace=namespace) as mesh:
        run = await mesh.start("sleeper")
        ahead = json.dumps({"what": "signal", "name": "go", "payload": None, "at": "2099-01-01T00:00:00.000Z"})
        await mesh.store.command("RPUSH", mesh.keys.journal(run.id), ahead)
        working = await serving(url, namespace, agent)
        assert await run.result(15) == "awake"
        agent.stop()
        await asyncio.gather(*working)


async def test_large_journal_write_is_split_into_several_smaller_writes(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.runs.run_activation.COMMIT_PART_BYTES", 20_000)
    agent = Agent("clerk")
    weights: list[int] = []

    @agent.capability("size")
    async def size(text: str) -> int:
        return len(text)

    @agent.workflow("wide")
    async def wide(run: Run) -> int:
        calls = [run.call("size", text="x" * 5_000) for _ in range(20)]
        steps = [run.step(lambda: "y" * 3_000) for _ in range(20)]
        timers = [run.sleep(0.01) for _ in range(20)]
        got = await asyncio.gather(*calls, *steps, *timers)
        return sum(got[:20]) + sum(map(len, got[20:40]))

    async with Mesh.connect(url, namespace=namespace) as mesh:
        former = Journal.commit

        async def commit(self: Journal, agent: str, commit: Any) -> list[str]:
            weights.append(commit.weight)
            return await former(self, agent, commit)

        monkeypatch.setattr(Journal, "commit", commit)
        working = await serving(url, namespace, agent)
        run = await mesh.start("wide")
        assert await run.result(20) == 160_000
        assert max(weights) < 30_000
        journal = await run.history()
        agent.stop()
        await asyncio.gather(*working)
    replay = Execution(run.id, lambda execution, input: wide(Run(execution, mesh.keys), **input))
    replay.load([json.dumps(record) for record in journal])
    assert replay.done
    assert not replay.outbox.records
    replay.close()


async def test_long_replay_yields_to_the_event_loop(url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streammesh.runs.engine.execution.RECORDS_PER_SLICE", 10)
    for module in ("execution", "cpython.event_loop"):
        monkeypatch.setattr(f"streammesh.runs.engine.{module}.SLICE_S", 3_600)
    gone = [{"what": "start", "workflow": "w", "version": 1, "input": {}, "at": "2026-01-01T00:00:00.000Z"}]
    gone += [{"what": "signal", "name": "s", "payload": n, "at": "2026-01-01T00:00:00.000Z"} for n in range(100)]

    async def w(run: Run) -> int:
        return sum([await run.signal("s") for _ in range(100)])

    from streammesh.wire.keys import Keys

    execution = Execution("r", lambda execution, input: w(Run(execution, Keys("t"))))
    ways = sum(1 for _ in execution.loading([json.dumps(record) for record in gone]))
    # 10 as it is read, and 9 between 10 pieces.
    assert ways == 19
    assert execution.ending() == ("succeeded", b"4950")
    execution.close()


async def test_exception_group_in_a_run_is_reported_with_its_inner_error(url: str, namespace: str) -> None:
    agent = Agent("clerk")

    @agent.workflow("asks")
    async def asks(run: Run) -> str:
        try:
            return str(await run.child("fails"))
        except StepFailed as error:
            return str(error)

    @agent.workflow("fails")
    async def fails(run: Run) -> None:
        raise ExceptionGroup("many", [ValueError("inside")])

    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = await serving(url, namespace, agent)
        assert "ValueError: inside" in await (await mesh.start("asks")).result(10)
        with pytest.raises(RunFailed, match="ValueError: inside"):
            await (await mesh.start("fails")).result(10)
        agent.stop()
        await asyncio.gather(*working)
