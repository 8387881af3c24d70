"""Forks, skipped steps, delayed starts and run deadlines."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidPayload, RunCancelled, RunConflict, RunFailed, RunNotFound, StepNotFound
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.testing import MeshClock
from streammesh.testing.replay import assert_replays
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.library import library, reaches, waits_for, whats
from tests.support.run_ids import made
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

# -- forks


async def test_fork_keeps_earlier_steps_and_reruns_the_rest(mesh: Mesh, serve: Serve) -> None:
    agent, done, broken = library(), list[str](), True

    @agent.capability("do")
    async def do(what: str) -> str:
        done.append(what)
        if what == "print" and broken:
            raise ValueError("no paper")
        return what.upper()

    @agent.workflow("press")
    async def press(run: Run) -> list[str]:
        return [await run.call("do", what=what) for what in ("set", "print", "bind")]

    await serve(agent)
    run = await mesh.start("press", id="first", headers={"customer": "eve"})
    with pytest.raises(RunFailed, match="no paper"):
        await run.result(10)
    broken = False
    fork = await run.fork("do.1", id="second")
    assert await fork.result(10) == ["SET", "PRINT", "BIND"]
    assert {one.id for one in await mesh.runs(header={"customer": "eve"})} == {"first", "second"}
    assert done == ["set", "print", "print", "bind"]
    head = (await fork.head()).fields
    assert (head["forked_of"], head["forked_from"]) == ("first", "do.1")
    # The same fork again is that fork; another one needs another id. The run that was forked stays as it was.
    assert not (await run.fork("do.1", id="second")).created
    with pytest.raises(RunConflict, match="different ID"):
        await run.fork("do.0", id="second")
    assert (await run.head()).state == "failed"


async def test_fork_of_an_unfinished_run_starts_its_own_copies_of_the_pending_child_and_timer(
    mesh: Mesh, serve: Serve
) -> None:
    agent = library()

    @agent.workflow("kid")
    async def kid(run: Run) -> str:
        return f"{run.id} heard {await run.signal('word')}"

    @agent.workflow("parent")
    async def parent(run: Run) -> list[Any]:
        async def late() -> str:
            try:
                async with asyncio.timeout(86_400):
                    return str(await run.signal("never"))
            except TimeoutError:
                return "late"

        first = await run.call("double", n=1)
        waiting = asyncio.create_task(late())
        child = asyncio.create_task(run.child("kid", id="kid"))
        second = await run.call("double", n=2)
        answer = await run.signal("go")
        waiting.cancel()
        return [first, second, answer, await child]

    await serve(agent)
    run = await mesh.start("parent", id="origin")
    await waits_for(run, "go", "never")
    fork = await run.fork("double.1", id="copy")
    await waits_for(fork, "go", "never")
    opened = (await fork.head()).open
    assert {value.rpartition(" ")[0].partition(" 1")[0] for value in opened.values()} == {"child copy:kid", "timer"}
    assert "reissued" in await whats(fork)
    for one in (run, fork):
        await mesh.run(f"{one.id}:kid").signal("word", one.id)
        await one.signal("go", 5)
        assert await one.result(10) == [2, 4, 5, f"{one.id}:kid heard {one.id}"]


async def test_stuck_run_can_be_forked_at_the_changed_step(mesh: Mesh, serve: Serve) -> None:
    before, after = library(), library()

    @before.workflow("sum")
    async def total(run: Run) -> int:
        return int(await run.call("double", n=1)) + int(await run.call("double", n=10)) + int(await run.signal("go"))

    @after.workflow("sum")
    async def other_total(run: Run) -> int:
        one = int(await run.call("double", n=1))
        try:
            return one + int(await run.call("refuse"))
        except Exception:
            return one

    await serve(before)
    run = await mesh.start("sum")
    await waits_for(run, "go")
    before.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(after)
    await run.signal("go", 1)
    await reaches(run, "stuck")
    assert await (await run.fork("double.1")).result(10) == 2
    await run.terminate()


async def test_fork_accepts_new_input_and_rejects_an_unknown_step_or_run(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("add")
    async def add(run: Run, more: int) -> int:
        return int(await run.call("double", n=1)) + int(await run.call("double", n=more))

    await serve(agent)
    run = await mesh.start("add", more=2)
    assert await run.result(10) == 6
    assert await (await run.fork("double.1", input={"more": 5})).result(10) == 12
    with pytest.raises(StepNotFound, match=r"the run has these steps: double\.0, double\.1"):
        await run.fork("double.7")
    with pytest.raises(RunNotFound):
        await mesh.run("no-such-run").fork("double.0")


# -- skipping


async def test_operator_can_skip_a_step_with_a_result(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("patient")
    async def patient(run: Run) -> list[Any]:
        answer = await run.call("nobody-does-this")
        await run.sleep(86_400)
        return [answer, await run.call("double", n=2)]

    await serve(agent)
    run = await mesh.start("patient", id="patient")
    await reaches(run, "parked")
    assert await run.skip("nobody-does-this.0", {"ok": True}, by="ada") == "ok"
    await reaches(run, "parked")
    assert (await mesh.task(await made(mesh, "patient", "nobody-does-this.0")).record()).state == "cancelled"
    assert await run.skip("timer.0", by="ada") == "ok"
    assert await run.result(10) == [{"ok": True}, 4]
    by = {record["of"]: record.get("by") for record in await run.history() if "of" in record}
    assert by == {"nobody-does-this.0": "ada", "timer.0": "ada", "double.0": None}
    assert await run.skip("double.0") == "closed succeeded"


async def test_stuck_run_resumes_with_fixed_code_after_a_skip(mesh: Mesh, serve: Serve) -> None:
    before, changed, mended = library(), library(), library()

    @before.workflow("ask")
    async def ask(run: Run) -> Any:
        answer = asyncio.create_task(run.call("nobody-does-this"))
        return [await run.signal("go"), await answer]

    @changed.workflow("ask")
    async def ask_nobody(run: Run) -> Any:
        return [await run.signal("go")]

    mended.workflow("ask")(ask)
    await serve(before)
    run = await mesh.start("ask")
    await reaches(run, "parked")
    before.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(changed)
    await run.signal("go", 1)
    await reaches(run, "stuck")
    path = "0:nobody-does-this.0"
    with pytest.raises(StepNotFound, match=f"open steps: {path}"):
        await run.skip("double.0")
    assert await run.skip(path, 7) == "ok"
    assert (await run.head()).state == "stuck"
    changed.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(mended)
    assert await run.resume() == "ok"
    assert await run.result(10) == [1, 7]


async def _nobody(mesh: Mesh) -> bool:
    return not await mesh.agents()


async def test_old_journal_replays_if_a_new_step_is_guarded_by_run_patched(mesh: Mesh) -> None:
    before, after = library(), library()

    @before.workflow("shelve")
    async def shelve(run: Run) -> None:
        await run.step(str.upper, "first")
        await run.step(str.upper, "last")

    @after.workflow("shelve")
    async def shelve_anew(run: Run) -> None:
        await run.step(str.upper, "first")
        if run.patched("between"):
            await run.step(str.upper, "between")
        await run.step(str.upper, "last")

    run = await mesh.start("shelve")
    await run_until_idle(mesh, before)
    assert_replays(after, await run.history())


async def test_redis_write_concurrent_with_a_timer_replays(mesh: Mesh) -> None:
    agent = library()

    @agent.workflow("both")
    async def both(run: Run) -> None:
        async def write() -> None:
            await run.step(str.upper, "first")
            await run.redis(("INCR", run.key("n")))

        async def wait() -> None:
            await run.step(str.upper, "other")
            await run.sleep(0.1)

        await asyncio.gather(write(), wait())

    run = await mesh.start("both")
    await run_until_idle(mesh, agent)
    assert_replays(agent, await run.history(), id=run.id)
    await mesh.store.command("DEL", mesh.keys.user("n", mesh.keys.shard_of(run.id)))


async def test_run_start_can_be_delayed(mesh: Mesh, serve: Serve) -> None:
    agent, begun = Agent("later"), list[str]()

    @agent.workflow("remind")
    async def remind(run: Run) -> str:
        begun.append(run.id)
        return str(await run.signal("text"))

    await serve(agent)
    soon = await mesh.start("remind", id="soon", delay=0.5)
    later = await mesh.start("remind", id="later", at=datetime.now(UTC) + timedelta(days=2))
    never = await mesh.start("remind", id="never", delay=3600)
    # Neither a signal nor a pause moves it.
    await later.pause()
    await later.resume()
    await soon.signal("text", "tea")
    await later.signal("text", "tea")
    await never.cancel()
    with pytest.raises(RunCancelled, match="before it began"):
        await never.result(10)
    assert await soon.result(10) == "tea"
    assert (await later.head()).state == "parked"
    assert "starts in 1d23h" in (await RunExplainer(mesh.store, mesh.keys).explain("later")).text
    assert begun == ["soon"]
    await later.terminate()


async def test_start_with_on_conflict_again_reuses_an_unfinished_run_and_restarts_a_finished_run(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("import")

    @agent.workflow("import")
    async def load(run: Run, supplier: str) -> str:
        said = await run.signal("end")
        if said == "badly":
            raise ValueError(said)
        return str(said)

    await serve(agent)
    for said in ("well", "badly", "well"):
        first = await mesh.start("import", supplier="acme", id="acme", on_conflict="again")
        second = await mesh.start("import", supplier="acme", id="acme", on_conflict="again")
        assert (first.created, second.created) == (True, False)
        await first.signal("end", said)
        if said == "badly":
            with pytest.raises(RunFailed):
                await second.result(30)
        else:
            assert await second.result(30) == said


async def test_a_run_is_cancelled_at_its_deadline(mesh: Mesh, serve: Serve, mesh_clock: MeshClock) -> None:
    agent, undone = Agent("bounded"), list[str]()

    @agent.workflow("wait")
    async def wait(run: Run) -> str:
        try:
            return str(await run.signal("text"))
        finally:
            undone.append(run.id)

    await serve(agent)
    late = await mesh.start("wait", id="late", deadline=1000)
    again = await mesh.start("wait", id="again", deadline=400)
    again = await mesh.start("wait", id="again", on_conflict="replace")
    soon = await mesh.start("wait", id="soon", deadline=timedelta(hours=1))
    never = await mesh.start("wait", id="never", deadline=datetime.now(UTC) - timedelta(hours=1))
    nobody = await mesh.start("nobody-has-it", deadline=0.2)
    with pytest.raises(InvalidPayload, match=r"would start 3599\.8 s after its deadline"):
        await mesh.start("wait", deadline=0.2, delay=3600)
    await soon.signal("text", "tea")
    assert await soon.result(10) == "tea"
    await reaches(late, "parked")
    await mesh_clock.jump(seconds=1000)
    with pytest.raises(RunCancelled, match="cancelled by its deadline"):
        await late.result(10)
    for unbegun in (never, nobody):
        with pytest.raises(RunCancelled, match="by its deadline before it began"):
            await unbegun.result(10)
    # Started anew, without a deadline; and nothing is kept of a run that has ended.
    await eventually(lambda: _due(mesh, []))
    assert (await again.head()).state in ("queued", "running", "parked")
    await again.signal("text", "milk")
    assert await again.result(10) == "milk"
    assert {"late", "soon"} <= set(undone)
    assert "never" not in undone


async def _due(mesh: Mesh, expected: list[str]) -> bool:
    keys = [mesh.keys.due(shard) for shard in range(mesh.keys.shards)]
    found = [member for key in keys for member in await mesh.store.command("ZRANGE", key, 0, -1)]
    return [member for member in found if member.startswith("end ")] == expected


async def test_explain_reports_why_an_awaited_child_has_not_started(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        await run.child("nowhere")

    await serve(agent)
    run = await mesh.start("parent")
    await reaches(run, "parked")
    text = (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text
    assert text.startswith("waits for child nowhere (run ")
    assert text.endswith("no live agent has version 1 of nowhere")
    child = (await run.head()).open["nowhere.0"].split()[1]
    await run.terminate()
    await mesh.run(child).terminate()


async def test_a_fork_cancels_a_task_that_it_has_sent_again(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("flows")

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        call = asyncio.ensure_future(run.call("unserved"))
        await run.sleep(0.01)
        await run.step(str)
        call.cancel()
        await run.signal("never")

    async def is_past_the_step(run: Any) -> bool:
        return "waits" in (await run.head()).fields

    await serve(agent)
    run = await mesh.start("parent")
    await eventually(lambda: is_past_the_step(run))
    fork = await run.fork(from_step="str.0")
    await eventually(lambda: is_past_the_step(fork))
    assert (await fork.head()).open == {}
    await asyncio.gather(run.terminate(), fork.terminate())
