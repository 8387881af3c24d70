"""The journals of earlier releases are never retried wrongly."""

from __future__ import annotations

import json
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunConflict
from tests.releases.release_code import release_python, unpack_release
from tests.releases.reminders import reminders
from tests.runs.retry_bank import ended
from tests.runs.retry_programs import World, agent_for, case_of
from tests.support.library import reaches
from tests.support.serving import Serve

OLD = """
import sys
from streammesh import Agent

agent = Agent("old")

@agent.capability("read", retries=0)
async def read(n: int) -> str:
    if n == 1:
        raise ValueError("rate limited")
    return f"old {n}"

@agent.workflow("digest")
async def digest(run):
    return [await run.call("read", n=n) for n in range(3)]

agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("release", ["53baeb4f", "a1d1212c"])
async def test_retry_keeps_the_results_of_a_run_that_failed_under_an_earlier_release(
    mesh: Mesh, serve: Serve, url: str, namespace: str, tmp_path: Path, release: str
) -> None:
    agent = Agent("new")

    @agent.capability("read")
    async def read(n: int) -> str:
        return f"new {n}"

    @agent.workflow("digest")
    async def digest(run: Run) -> list[str]:
        return [await run.call("read", n=n) for n in range(3)]

    run = await mesh.start("digest")
    environment = unpack_release(release, tmp_path / "release")
    with subprocess.Popen(release_python("-c", OLD, url, namespace), env=environment, cwd=tmp_path) as old:
        try:
            await reaches(run, "failed")
        finally:
            old.kill()
    assert await run.retry() == "ok"
    await serve(agent)
    assert await run.result(30) == ["old 0", "new 1", "new 2"]


#: Runs the generated cases to their first failure.
FAILING_RUNS = """
import asyncio, json, logging, sys
from streammesh import Mesh
from tests.runs.retry_programs import World, agent_for, case_of

async def main():
    world, cases = World(), {seed: case_of(seed) for seed in range(int(sys.argv[3]))}
    async with Mesh.connect(sys.argv[1], namespace=sys.argv[2]) as mesh:
        for seed, (program, expected, outages) in cases.items():
            world.broken |= outages[0] | {*expected.always_failing}
            await mesh.start("program", id=f"case{seed}", node=program, item=f"case{seed}")
        agent = agent_for(world)
        serving = asyncio.create_task(agent.serve(mesh))
        while await mesh.runs("open"):
            await asyncio.sleep(0.05)
        agent.stop()
        await serving
    print(json.dumps([world.effects, [*world.task_ids]]))

logging.disable()
asyncio.run(main())
"""


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.leaves_work
async def test_retrying_a_failed_0_3_run_succeeds_without_repeating_journaled_steps_or_raises_run_conflict(
    mesh: Mesh, serve: Serve, url: str, namespace: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    count = request.config.option.programs or 60
    environment = unpack_release("a1d1212c", tmp_path / "release")
    command = release_python("-c", FAILING_RUNS, url, namespace, str(count))
    world, outcomes = World(), Counter[str]()
    effects, tasks = json.loads(subprocess.check_output(command, env=environment, cwd=tmp_path, timeout=240))
    world.effects.update(effects)
    # A local step that finished while a sibling failed the run left no record, as after a crash, and runs again.
    journals = [await mesh.run(found.id).history() for found in await mesh.runs(limit=10_000)]
    recorded = {str(record.get("result")) for journal in journals for record in journal}
    interrupted = {label for label in world.effects if f"receipt for {label}" not in recorded} - set(tasks)
    await serve(agent_for(world))
    for seed in range(count):
        expected, run = case_of(seed)[1], mesh.run(f"case{seed}")
        world.broken |= {*expected.always_failing}
        try:
            # That release did not record which failures `gather` had dropped, so one retry may not reach them all.
            while (head := await ended(run)).state == "failed":
                await run.retry()
            outcome = head.state.value
        except RunConflict as error:
            assert "streammesh run fork" in str(error)  # noqa: PT017
            outcome = "rejected"
        outcomes[outcome] += 1
        for label in expected.regular:
            least = int(outcome == "succeeded")
            assert least <= world.effects[label] <= 1 + (label in interrupted), (seed, label, outcome)
    assert world.wrong_results == []
    request.node.user_properties.append(("outcomes", dict(outcomes)))
    assert set(outcomes) == {"succeeded", "rejected"}, outcomes


#: Retries a run once, so that it reuses a result and is then parked.
PARKED_AFTER_A_RETRY = """
import asyncio, sys
from streammesh import Mesh
from tests.releases.reminders import reminders

async def main():
    async with Mesh.connect(sys.argv[1], namespace=sys.argv[2]) as mesh:
        bank, run = reminders("a"), await mesh.start("reminders", id="r")
        await bank.agent.serve(mesh, burst=True)
        bank.broken.clear()
        await run.retry()
        if sys.argv[3] == "parked":
            await bank.agent.serve(mesh, burst=True)

asyncio.run(main())
"""


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("state", ["queued", "parked"])
async def test_run_retried_under_release_0_3_finishes_without_repeating_completed_steps(
    mesh: Mesh, serve: Serve, url: str, namespace: str, tmp_path: Path, state: str
) -> None:
    environment = unpack_release("a1d1212c", tmp_path / "release")
    command = release_python("-c", PARKED_AFTER_A_RETRY, url, namespace, state)
    subprocess.run(command, env=environment, cwd=tmp_path, check=True, timeout=120)
    run, bank = mesh.run("r"), reminders()
    assert (await run.head()).state == state
    await serve(bank.agent)
    await run.signal("again")
    assert await run.result(30) == ["receipt for a", "receipt for b", "receipt for b"]
    assert bank.effects == (["a", "b"] if state == "queued" else ["b"])
