"""Child runs, cancellation, compensation, ID conflicts, operator actions, code changes and agent crashes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.errors import PayloadConflict, RunCancelled, RunConflict, RunFailed, RunNotFound
from streammesh.runs.run_store import Commit, Journal
from tests.support.eventually import eventually
from tests.support.library import library, reaches, whats
from tests.support.run_ids import made
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

ROOT = Path(__file__).resolve().parents[2]

# -- other runs


async def test_child_is_a_separate_run_linked_to_its_parent(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("chapter")
    async def chapter(run: Run, n: int) -> int:
        return int(await run.call("double", n=n))

    @agent.workflow("book")
    async def book(run: Run) -> list[int]:
        return [await run.child("chapter", n=1), await run.child("chapter", id="second", n=2)]

    await serve(agent)
    run = await mesh.start("book", id="book")
    assert await run.result(10) == [2, 4]
    assert await mesh.run("book:second").result(10) == 4
    assert (await mesh.run("book:second").head()).fields["parent"] == "book"


async def test_child_is_created_before_the_following_step_runs(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, order, commit = library(), list[str](), Journal.commit

    async def slow(self: Journal, agent: str, commits: Commit) -> list[str]:
        for _ in range(20):
            # The step would begin meanwhile.
            await asyncio.sleep(0)
        said = await commit(self, agent, commits)
        order.extend(effect.verb for effect in commits.effects if effect.verb == "child")
        return said

    @agent.workflow("chapter")
    async def chapter(run: Run) -> None: ...

    @agent.workflow("book")
    async def book(run: Run) -> None:
        await run.step(tell, await run.child("chapter", wait=False))

    async def tell(child: str) -> None:
        order.append("step")
        await mesh.run(child).head()

    monkeypatch.setattr(Journal, "commit", slow)
    await serve(agent)
    await (await mesh.start("book")).result(10)
    assert order == ["child", "step"]


async def test_cancel_lets_the_workflow_clean_up(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("careful")
    async def careful(run: Run) -> None:
        try:
            await run.signal("never")
        finally:
            await run.call("double", n=0)

    await serve(agent)
    run = await mesh.start("careful")
    await reaches(run, "parked")
    assert await run.cancel(by="ada") == "ok"
    with pytest.raises(RunCancelled, match="cancelled by ada"):
        await run.result(10)
    assert await whats(run) == ["start", "cancel", "call", "done", "end"]
    assert await run.cancel() == "closed"


async def test_terminate_skips_workflow_cleanup(mesh: Mesh, serve: Serve) -> None:
    agent, cleaned_up = library(), []

    @agent.workflow("careless")
    async def careless(run: Run) -> None:
        try:
            await run.signal("never")
        except asyncio.CancelledError:
            cleaned_up.append(1)
            raise

    await serve(agent)
    run = await mesh.start("careless")
    await reaches(run, "parked")
    assert await run.terminate(by="ada") == "ok"
    with pytest.raises(RunCancelled, match="terminated by ada"):
        await run.result(10)
    assert cleaned_up == []


async def test_saga_compensates_in_reverse_order(mesh: Mesh, serve: Serve) -> None:
    agent, done = library(), []

    @agent.capability("do")
    async def do(what: str) -> None:
        done.append(what)

    @agent.workflow("travel")
    async def travel(run: Run) -> None:
        async with run.saga() as saga:
            for what in ("flight", "hotel"):
                await run.call("do", what=f"book {what}")
                saga.undo(run.call, "do", what=f"cancel {what}")
            await run.call("refuse")

    await serve(agent)
    with pytest.raises(RunFailed, match="not today"):
        await (await mesh.start("travel")).result(10)
    assert done == ["book flight", "book hotel", "cancel hotel", "cancel flight"]


async def test_status_can_be_read_without_waking_the_run(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("telling")
    async def telling(run: Run) -> None:
        run.set_status(phase="reading", pages=3)
        await run.signal("go-on")
        run.set_status(phase="done")

    await serve(agent)
    run = await mesh.start("telling")
    await reaches(run, "parked")
    assert await run.status() == {"phase": "reading", "pages": 3}
    assert [one.status for one in await mesh.runs()] == [{"phase": "reading", "pages": 3}]
    assert (await run.head()).state == "parked"
    await run.signal("go-on")
    await run.result(10)
    assert await run.status() == {"phase": "done", "pages": 3}


async def test_continue_as_new_starts_a_fresh_journal(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("count-down")
    async def count_down(run: Run, left: int, total: int = 0) -> int:
        total += await run.call("double", n=left)
        if left > 1:
            run.continue_as_new(left=left - 1, total=total)
        return total

    await serve(agent)
    run = await mesh.start("count-down", left=3)
    assert await run.result(10) == 12
    assert await whats(run) == ["start", "call", "done", "end"]


# -- starts


async def test_two_starts_with_the_same_id_create_one_run(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("once")
    async def once(run: Run, n: int) -> int:
        return int(await run.call("double", n=n))

    first, second = await mesh.start("once", n=1, id="one"), await mesh.start("once", n=1, id="one")
    assert (first.created, second.created) == (True, False)
    with pytest.raises(PayloadConflict, match="with a different input"):
        await mesh.start("once", n=2, id="one")
    with pytest.raises(PayloadConflict, match="for workflow 'once'"):
        await mesh.start("twice", n=1, id="one")
    with pytest.raises(PayloadConflict, match="with version 1 of 'once'"):
        await mesh.start("once", n=1, id="one", version=2)
    with pytest.raises(RunConflict, match="one already exists"):
        await mesh.start("once", n=2, id="one", on_conflict="fail")
    await serve(agent)
    assert await second.result(10) == 2


async def test_start_can_replace_an_existing_run(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("wait")
    async def wait(run: Run, n: int) -> int:
        await run.signal("go")
        return n

    await serve(agent)
    run = await mesh.start("wait", n=1, id="one")
    await reaches(run, "parked")
    again = await mesh.start("wait", n=2, id="one", on_conflict="replace")
    assert again.created
    await again.signal("go")
    assert await again.result(10) == 2


@pytest.mark.everywhere
async def test_a_raw_xadd_starts_a_run(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    agent = library()

    @agent.workflow("once")
    async def once(run: Run, n: int) -> int:
        return int(await run.call("double", n=n))

    await serve(agent)
    await redis.xadd(mesh.keys.runs("once"), {"id": "typed", "payload": '{"n":21}'}) if mesh.keys.shards == 1 else None
    entry = await redis.xadd(mesh.keys.runs("once"), {"payload": '{"n":4}'})
    (id,) = await eventually(lambda: _raw_ids(redis, mesh, str(entry)))
    assert await mesh.run(id).result(10) == 8
    if mesh.keys.shards == 1:
        assert await mesh.run("typed").result(10) == 42


async def test_unknown_run_id_raises_run_not_found(mesh: Mesh) -> None:
    with pytest.raises(RunNotFound, match="never started"):
        await mesh.run("no-such-run").result(30)
    with pytest.raises(RunNotFound):
        await mesh.run("no-such-run").head()
    with pytest.raises(RunNotFound):
        await mesh.run("no-such-run").signal("x")


# -- operators, and code that changes


async def test_paused_run_keeps_incoming_signals_and_handles_them_when_resumed(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("approval")
    async def approval(run: Run) -> Any:
        return await run.signal("approved")

    await serve(agent)
    run = await mesh.start("approval")
    await reaches(run, "parked")
    assert await run.pause(by="ada") == "ok"
    await run.signal("approved", "yes")
    assert (await run.head()).state == "paused"
    assert await run.resume() == "ok"
    assert await run.result(10) == "yes"


async def test_patched_returns_false_for_runs_started_before_the_change_and_true_for_new_runs(
    mesh: Mesh, serve: Serve
) -> None:
    before, after = library(), library()

    @before.workflow("greet")
    async def greet(run: Run) -> str:
        await run.call("double", n=1)
        await run.signal("go")
        return "old"

    @after.workflow("greet")
    async def greet_politely(run: Run) -> str:
        polite = run.patched("polite")
        await run.call("double", n=1)
        await run.signal("go")
        return "new" if polite else "old"

    await serve(before)
    old = await mesh.start("greet")
    await reaches(old, "parked")
    before.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(after)
    new = await mesh.start("greet")
    await reaches(new, "parked")
    await old.signal("go")
    await new.signal("go")
    assert await new.result(10) == "new"
    assert await old.result(10) == "old"


async def test_incompatible_code_change_makes_the_run_stuck_with_an_error_that_gives_the_source_line(
    mesh: Mesh, serve: Serve
) -> None:
    before, after, mended = library(), library(), library()

    @before.workflow("greet")
    async def greet(run: Run) -> int:
        first = await run.call("double", n=1)
        await run.signal("go")
        return int(first)

    @after.workflow("greet")
    async def greet_otherwise(run: Run) -> str:
        await run.signal("go")
        return "no call at all"

    mended.workflow("greet")(greet)
    await serve(before)
    run = await mesh.start("greet")
    await reaches(run, "parked")
    before.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(after)
    await run.signal("go")
    await reaches(run, "stuck")
    said = (await run.head()).fields["error"]
    assert "call 'double'" in said
    assert "double.0" in said
    assert f"{Path(__file__).name}:" in said
    after.stop()
    await eventually(lambda: _nobody(mesh))
    await serve(mended)
    assert await run.resume() == "ok"
    assert await run.result(10) == 2


async def test_agent_without_the_workflow_version_leaves_the_run_queued(mesh: Mesh, serve: Serve) -> None:
    old, new = library(), library()

    @old.workflow("greet")
    async def greet(run: Run) -> str:
        return "version 1"

    @new.workflow("greet", version=2)
    async def greet2(run: Run) -> str:
        return "version 2"

    await serve(old)
    run = await mesh.start("greet", version=2)
    other = await mesh.start("greet")
    assert await other.result(10) == "version 1"
    assert (await run.head()).state == "queued"
    assert [one.fields["workflows"] for one in await mesh.agents()] == ["greet"]
    await serve(new)
    assert await run.result(10) == "version 2"


# -- death


APP = """
import os
from streammesh import Agent, Run

agent = Agent("mortal")

@agent.workflow("travel")
async def travel(run: Run) -> list:
    seen = [await run.step(os.getpid), await run.call("double", n=1)]
    await run.signal("go")
    return [*seen, await run.step(os.getpid)]

@agent.capability("double")
async def double(n: int) -> int:
    return 2 * n

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.parametrize("parked", [True, False], ids=["parked", "in-the-middle"])
async def test_another_agent_continues_the_run_when_the_executing_agent_is_killed(
    mesh: Mesh, tmp_path: Path, parked: bool
) -> None:
    app = tmp_path / "mortal.py"
    # The step hangs only in the process that began the run.
    step = "await run.step(lambda pid: pid == os.getpid() and __import__('time').sleep(600), seen[0])"
    app.write_text(APP if parked else APP.replace('await run.signal("go")', step))
    processes = []

    def agent() -> subprocess.Popen[bytes]:
        environment = os.environ | {
            "PYTHONPATH": str(ROOT),
            "STREAMMESH_REDIS_URL": mesh.url,
            "STREAMMESH_NAMESPACE": mesh.namespace,
        }
        processes.append(subprocess.Popen([sys.executable, str(app)], env=environment))
        return processes[-1]

    try:
        first = agent()
        run = await mesh.start("travel", id="travel")
        await eventually(lambda: _has(run, "done"), timeout=30)
        if parked:
            await reaches(run, "parked")
        first.send_signal(signal.SIGKILL)
        first.wait()
        await run.signal("go")
        second = agent()
        here, doubled, there = await run.result(30)
        assert (here, doubled, there) == (first.pid, 2, second.pid)
        steps = [record["path"] for record in await run.history() if record["what"] == "step"]
        assert len(steps) == len(set(steps))
        assert (await mesh.task(await made(mesh, "travel", "double.0")).record()).attempt == 1
        # The living bury the dead one, and what belonged to it.
        await eventually(lambda: _buried(mesh, "mortal.1"), timeout=30)
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(30)


async def _has(run: RunHandle, what: str) -> bool:
    return what in await whats(run)


async def _nobody(mesh: Mesh) -> bool:
    return not await mesh.agents()


async def _raw_ids(redis: Redis, mesh: Mesh, entry: str) -> list[str]:
    prefix = f"{mesh.keys.prefix()}run:"
    return [key.removeprefix(prefix) async for key in redis.scan_iter(f"{prefix}*{entry}")]


async def _buried(mesh: Mesh, agent: str) -> bool:
    inboxes = [box(agent, shard) for shard in range(mesh.keys.shards) for box in (mesh.keys.inbox, mesh.keys.mail)]
    return not any(await mesh.store.commands([("EXISTS", inbox) for inbox in inboxes]))


async def test_detached_child_outlives_its_parent(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("mailer")

    @agent.workflow("mail")
    async def mail(run: Run) -> str:
        await run.signal("go on")
        return "sent"

    @agent.workflow("signup")
    async def signup(run: Run, close: Any = None) -> str:
        return str(await run.child("mail", wait=False, close=close))

    await serve(agent)
    kept = mesh.run(await (await mesh.start("signup")).result(10))
    ended = mesh.run(await (await mesh.start("signup", close="terminate")).result(10))
    await kept.signal("go on")
    assert await kept.result(10) == "sent"
    with pytest.raises(RunCancelled):
        await ended.result(10)
