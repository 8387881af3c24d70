"""A run with many tasks or children starts and releases them in bounded pieces, and survives a crash in between."""

from __future__ import annotations

import asyncio
import random
import signal
import subprocess
import sys
from collections import Counter
from functools import partial
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.errors import RunConflict, RunFailed
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.runs.engine.outbox import Effect, Outbox
from streammesh.runs.run_store import Commit, Journal
from tests.support.eventually import eventually
from tests.support.library import library, reaches
from tests.support.seeds import SEED
from tests.support.serving import Serve, at_work, evict

#: More than one commit holds, and more than one script releases.
WIDTH = 450


def wide_agent() -> Agent:
    """No agent serves `unserved` and `kid`, so they stay queued."""
    agent = Agent("wide", lease=30)

    @agent.workflow("parent")
    async def parent(run: Run, kind: str, ending: str = "") -> None:
        if kind == "nothing":
            await run.signal("never")
        if kind == "task":
            work = [run.call("unserved", n=n) for n in range(WIDTH)]
        elif kind == "ask":
            work = [run.ask(f"Approve {n}?") for n in range(WIDTH)]
        else:
            work = [run.child("kid", id=str(n), close="terminate", wait=kind == "child") for n in range(WIDTH)]
        waiting = asyncio.gather(*work)
        await run.signal("end")
        if ending == "fail":
            raise ValueError("gave up")
        if ending == "again":
            run.continue_as_new(kind="nothing")
        waiting.cancel()
        await run.signal("never")

    return agent


async def states(mesh: Mesh, targets: list[str]) -> Counter[str]:
    keys = [(mesh.keys.task if kind == "task" else mesh.keys.run)(id) for kind, id, *_ in map(str.split, targets)]
    return Counter(await mesh.store.commands([("HGET", key, "state") for key in keys]))


async def are_in(mesh: Mesh, targets: list[str], **counts: int) -> bool:
    return await states(mesh, targets) == counts


async def started(mesh: Mesh, **input: str) -> list[str]:
    """Start the run `p`, and return the targets of its open commands once it has parked."""
    await reaches(await mesh.start("parent", id="p", **input), "parked")
    targets = list((await mesh.run("p").head()).open.values())
    assert await states(mesh, targets) == {"queued": WIDTH}
    return targets


async def all_cancelled(mesh: Mesh, targets: list[str]) -> None:
    async def done() -> bool:
        return await states(mesh, targets) == {"cancelled": len(targets)} and not await mesh.journal.has_releases("p")

    await eventually(done)


def test_pieces_are_bounded_and_keep_the_order_in_which_the_workflow_issued_them() -> None:
    dice = random.Random(SEED)
    for _ in range(30):
        outbox, after = Outbox(), 0
        for number in range(dice.randrange(1500)):
            after += dice.random() < 0.01
            kind, path = dice.choice(("child", "child", "timer", "patched", "drop", "reopened")), f"p.{number}"
            if kind == "drop":
                outbox.effects.append(Effect("drop", f"earlier.{number}", (after,), after))
                continue
            outbox.records.append({"what": kind, "path": path, "after": after})
            verbs = {"patched": (), "reopened": ("new_input", "child")}.get(kind, (kind,))
            outbox.effects += [Effect(verb, path, (after,)) for verb in verbs]
        issued, taken = ([*outbox.records], [*outbox.effects]), ([], [])
        while outbox.records or outbox.effects:
            records, _, effects = outbox.take_commit(10**9)
            assert sum(effect.verb != "timer" for effect in effects) < 260
            assert {effect.path for effect in effects if effect.verb != "drop"} == {
                record["path"] for record in records if record["what"] != "patched"
            }
            sent = [record["after"] for record in records] + [effect.args[0] for effect in effects]
            left = [record["after"] for record in outbox.records] + [effect.args[0] for effect in outbox.effects]
            assert max(sent) <= min(left, default=after)
            taken[0].extend(records)
            taken[1].extend(effects)
        assert taken == issued


def test_each_piece_of_a_retry_notes_exactly_the_commands_that_it_sends() -> None:
    dice = random.Random(SEED)
    for _ in range(30):
        outbox, again, after = Outbox(), [], 0
        for number in range(dice.randrange(200, 1200)):
            kind, path = dice.choice(("recorded", "new", "new", "mark", "drop")), f"p.{number}"
            after += dice.random() < 0.01
            if kind in ("new", "mark"):
                outbox.records.append({"what": "call" if kind == "new" else "patched", "path": path, "after": after})
            if kind == "drop":
                outbox.effects.append(Effect("drop", path, (), after))
            elif kind != "mark":
                again.append(Effect("vote", path))
        paths, noted, last = [effect.path for effect in again], [], []
        outbox.put_back([{"what": "resent", "paths": paths}], again)
        while outbox.records or outbox.effects:
            new = {record["path"] for record in outbox.records if record["what"] == "call"}
            records, _, effects = outbox.take_commit(10**9)
            sent = {effect.path for effect in effects if effect.verb == "vote"}
            notes = [record for record in records if record["what"] == "resent"]
            assert len(effects) <= 256
            assert {path for note in notes for path in note["paths"]} == sent
            assert {record["path"] for record in records if record["what"] == "call"} == sent & new
            dropped = [effect.after for effect in outbox.effects if effect.verb == "drop"]
            assert max((record.get("after", 0) for record in records), default=0) <= min(dropped, default=after)
            noted += sent
            last += ["more" not in note for note in notes]
        assert (sorted(noted), last) == (sorted(paths), [False] * (len(last) - 1) + [True])


@pytest.mark.sharded
@pytest.mark.parametrize("kind", ["task", "child"])
@pytest.mark.parametrize("ending", ["fail", "cancel", "again", "terminate", "replace"])
async def test_every_ending_releases_all_tasks_and_children(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, kind: str, ending: str
) -> None:
    sizes, commit = [], Journal.commit

    def counted(self: Journal, agent: str, item: Commit) -> Any:
        sizes.append(len(item.effects))
        return commit(self, agent, item)

    monkeypatch.setattr(Journal, "commit", counted)
    await serve(wide_agent())
    targets = await started(mesh, kind=kind, ending=ending)
    if ending == "terminate":
        await mesh.run("p").terminate()
        assert await states(mesh, targets) == {"cancelled": WIDTH}
    elif ending == "replace":
        await mesh.start("parent", id="p", on_conflict="replace", kind="nothing")
        assert await states(mesh, targets) == {"cancelled": WIDTH}
    else:
        await mesh.run("p").signal("end")
    await all_cancelled(mesh, targets)
    assert max(sizes) < 300
    await mesh.run("p").terminate()


@pytest.mark.sharded
@pytest.mark.parametrize("kind", ["task", "child"])
async def test_an_agent_finishes_the_termination_of_a_client_that_died(mesh: Mesh, kind: str) -> None:
    async with at_work(mesh, wide_agent()):
        targets = await started(mesh, kind=kind)
    await mesh.store.run("run_act", [mesh.keys.prefix(mesh.keys.shard_of("p"))], ["p", "terminate", "test", 60_000])
    assert await states(mesh, targets) == {"cancelled": 400, "queued": WIDTH - 400}
    async with at_work(mesh, wide_agent()):
        await all_cancelled(mesh, targets)


async def test_a_replacement_can_reuse_the_ids_of_children_that_are_not_terminated_yet(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(wide_agent())
    await started(mesh, kind="child")

    async def died(self: Journal, id: str) -> None: ...

    monkeypatch.setattr(Journal, "try_to_finish_releases", died)
    await mesh.start("parent", id="p", on_conflict="replace", kind="child")
    await reaches(mesh.run("p"), "parked")
    assert await states(mesh, list((await mesh.run("p").head()).open.values())) == {"queued": WIDTH}


async def test_all_detached_children_stay_with_a_parent_that_continues_as_new(mesh: Mesh, serve: Serve) -> None:
    await serve(wide_agent())
    await started(mesh, kind="detached", ending="again")
    await mesh.run("p").signal("end")

    async def continued() -> bool:
        head = await mesh.run("p").head()
        return (head.state, head.fields.get("generation")) == ("parked", "1")

    await eventually(continued)
    await asyncio.gather(*(mesh.run(f"p:{n}").terminate() for n in range(WIDTH)))
    assert (await mesh.run("p").head()).open == {}


async def test_a_retry_reuses_the_results_that_arrive_before_their_deferred_cancellation(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    flows, worker = Agent("flows", lease=30), Agent("worker", lease=30, slots=WIDTH)
    running, finished, gate = set[int](), Counter[int](), asyncio.Event()

    @flows.workflow("parent")
    async def parent(run: Run) -> int:
        calls = asyncio.gather(*(run.call("count", n=n) for n in range(WIDTH)))
        await run.signal("go")
        await run.step(check)
        return sum(await calls)

    def check() -> None:
        if not gate.is_set():
            raise ValueError("not yet")

    @worker.capability("count")
    async def count(n: int) -> int:
        running.add(n)
        await gate.wait()
        finished[n] += 1
        return n

    async def nothing(self: Journal, shard: int, retries: bool = True) -> None: ...

    async with at_work(mesh, flows, worker):
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "finish_releases", nothing)
            run = await mesh.start("parent", id="p")
            await eventually(lambda: len(running) == WIDTH)
            tasks = list((await run.head()).open.values())
            await run.signal("go")
            with pytest.raises(RunFailed):
                await run.result(60)
            assert await states(mesh, tasks) == {"running": WIDTH}
            gate.set()
            await eventually(partial(are_in, mesh, tasks, succeeded=WIDTH))
        # The records of tasks expire long before the failed run does.
        await mesh.store.command("DEL", *(mesh.keys.task(task.split()[1]) for task in tasks))
        await run.retry()
        assert await run.result(60) == sum(range(WIDTH))
    assert finished == Counter(range(WIDTH))


async def test_every_chunk_of_a_fan_out_is_streamed_once(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        async def one(n: int) -> None:
            run.emit(2 * n)
            run.emit(2 * n + 1)
            await run.call("double", n=n)
            run.emit(2 * WIDTH + n)

        await asyncio.gather(*map(one, range(WIDTH)))

    await serve(agent)
    run = await mesh.start("parent")
    await run.result(60)
    chunks = [chunk.value async for chunk in run.stream()]
    assert (chunks[: 2 * WIDTH], sorted(chunks)) == ([*range(2 * WIDTH)], [*range(3 * WIDTH)])


@pytest.mark.parametrize("kind", ["task", "child"])
@pytest.mark.parametrize("how", ["cancelled", "left"])
async def test_work_that_is_abandoned_before_its_commit_never_runs(
    mesh: Mesh, serve: Serve, kind: str, how: str
) -> None:
    agent, ran = Agent("wide", lease=30), list[int]()

    @agent.capability("note")
    async def note(n: int) -> None:
        ran.append(n)

    @agent.workflow("kid")
    async def kid(run: Run, n: int) -> None:
        await run.step(lambda: ran.append(n))

    async def invalid() -> None:
        raise ValueError("invalid row")

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        work = [run.call(note, n) if kind == "task" else run.child("kid", n=n, close="terminate") for n in range(WIDTH)]
        if how == "left":
            await asyncio.gather(*work, invalid())
        async with asyncio.TaskGroup() as group:
            for item in (*work, invalid()):
                group.create_task(item)

    await serve(agent)
    with pytest.raises(RunFailed, match="invalid row"):
        await (await mesh.start("parent")).result(60)
    listed = await (mesh.tasks(limit=1000) if kind == "task" else mesh.runs(workflow="kid", limit=1000))
    assert (Counter(item.state for item in listed), ran) == ({"cancelled": WIDTH}, [])


async def test_the_failed_children_of_a_succeeded_parent_get_their_own_retention_back(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("wide", lease=30)

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        await asyncio.gather(*(run.child("unserved", id=str(n)) for n in range(WIDTH)), return_exceptions=True)

    await serve(agent)
    await reaches(run := await mesh.start("parent", id="p"), "parked")
    prefix = [mesh.keys.prefix(mesh.keys.shard_of("p"))]
    await mesh.store.run("failure_hook_put", prefix, ["unserved runs", 600_000])
    await asyncio.gather(*(mesh.store.run("run_act", prefix, [f"p:{n}", "terminate", ""]) for n in range(WIDTH)))
    await run.result(60)

    async def longest() -> bool:
        return max(await mesh.store.commands([("TTL", mesh.keys.run(f"p:{n}")) for n in range(WIDTH)])) <= 600

    await eventually(longest)


async def test_a_termination_withdraws_questions_in_pieces(mesh: Mesh, serve: Serve) -> None:
    async with at_work(mesh, wide_agent()):
        await reaches(await mesh.start("parent", id="p", kind="ask"), "parked")
    await mesh.store.run("run_act", [mesh.keys.prefix(0)], ["p", "terminate", "test", 60_000])
    assert await mesh.store.command("ZCARD", mesh.keys.asks(0)) == WIDTH - 400
    await mesh.journal.finish_releases(0)
    assert await mesh.store.command("ZCARD", mesh.keys.asks(0)) == 0


def failing_agent(*, fixed: bool = False) -> Agent:
    """The parent starts work that no agent serves, and then a step that fails until it is `fixed`."""
    agent = Agent("wide", lease=30)

    def check() -> None:
        if not fixed:
            raise ValueError("not yet")

    @agent.workflow("parent")
    async def parent(run: Run, kind: str) -> int:
        async def one(n: int) -> int:
            if kind == "child":
                return await run.child("kid", id=str(n), n=n, close="terminate")
            return await run.call("add", n=n)

        work = [asyncio.ensure_future(one(n)) for n in range(WIDTH)]
        await run.signal("go")
        await run.step(check)
        run.emit("fixed")
        work.pop().cancel()
        return sum(await asyncio.gather(*work))

    return agent


def adder(ran: list[int]) -> Agent:
    agent = Agent("adder", lease=30)

    @agent.capability("add")
    async def add(n: int) -> int:
        ran.append(n)
        return n

    @agent.workflow("kid")
    async def kid(run: Run, n: int) -> int:
        await run.step(lambda: ran.append(n))
        return n

    return agent


async def failed_parent(mesh: Mesh, kind: str) -> RunHandle[Any]:
    async with at_work(mesh, failing_agent()):
        await reaches(run := await mesh.start("parent", id="p", kind=kind), "parked")
        await run.signal("go")
        await reaches(run, "failed")
    await mesh.journal.try_to_finish_releases("p")
    return run


async def interrupted_retry(run: RunHandle[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    async def died(self: Journal, shard: int) -> None: ...

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "finish_releases", died)
        await run.retry()
    assert (await run.head()).state == "failed"


@pytest.mark.sharded
@pytest.mark.parametrize("kind", ["task", "child"])
async def test_an_agent_finishes_the_retry_of_a_client_that_died(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    run, ran = await failed_parent(mesh, kind), list[int]()
    explainer = RunExplainer(mesh.store, mesh.keys)
    assert (await explainer.explain(run.id)).word == "failed"
    await interrupted_retry(run, monkeypatch)
    assert (await explainer.explain(run.id)).word == "retrying"
    await serve(failing_agent(fixed=True))
    await reaches(run, "parked")
    await serve(adder(ran))
    assert await run.result(120) == sum(range(WIDTH - 1))
    assert sorted(ran) == [*range(WIDTH - 1)]


async def test_a_run_is_stuck_if_a_child_disappears_between_two_pieces_of_its_retry(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, last = await failed_parent(mesh, "child"), f"p:{WIDTH - 1}"
    await interrupted_retry(run, monkeypatch)
    await mesh.store.command("DEL", mesh.keys.run(last))
    assert await run.retry() == "ok"
    head = await run.head()
    assert (head.state, f"run {last} expired or changed" in head.fields["error"]) == ("stuck", True)
    await run.terminate()
    assert await mesh.runs(state="paused") == []


async def test_a_replacement_ends_the_children_that_an_unfinished_retry_has_reopened(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    await interrupted_retry(await failed_parent(mesh, "child"), monkeypatch)
    assert await mesh.runs(state="paused")
    await mesh.start("parent", id="p", on_conflict="replace", kind="task")
    await mesh.journal.finish_releases(0)
    assert await mesh.runs(state="paused") == []


async def test_a_wide_retry_is_rejected_without_a_change_if_its_last_step_is_unknown(mesh: Mesh) -> None:
    run = await failed_parent(mesh, "task")
    history = await run.history()
    path = [record["path"] for record in history if record["what"] == "call"][-1]
    task = (await mesh.store.command("HGET", f"{mesh.keys.prefix(0)}large:p", f"late {path}")).split()[1]
    await mesh.store.command("HDEL", f"{mesh.keys.prefix(0)}large:p", f"late {path}")
    await mesh.store.command("DEL", mesh.keys.task(task))
    with pytest.raises(RunConflict, match="has expired"):
        await run.retry()
    assert await run.history() == history


KILLED_AFTER_ONE_PIECE = """
import os, signal, sys
from streammesh.runs.run_store import Journal
from tests.runs.test_wide_runs import failing_agent, wide_agent
commit = Journal.commit
async def once(*arguments):
    await commit(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)
Journal.commit = once
agent = failing_agent(fixed=True) if sys.argv[3:] else wide_agent()
agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.mark.full
async def test_a_fan_out_is_completed_after_its_agent_is_killed_between_two_pieces(mesh: Mesh, serve: Serve) -> None:
    run = await mesh.start("parent", id="p", kind="task")
    command = [sys.executable, "-c", KILLED_AFTER_ONE_PIECE, mesh.url, mesh.namespace]
    assert await asyncio.to_thread(subprocess.call, command, timeout=120) == -signal.SIGKILL
    assert 0 < len((await run.head()).open) < WIDTH
    await evict(mesh, "wide")
    await serve(wide_agent())
    await reaches(run, "parked")
    assert await states(mesh, list((await run.head()).open.values())) == {"queued": WIDTH}
    assert await mesh.store.command("XLEN", mesh.keys.tasks("unserved")) == WIDTH


@pytest.mark.full
@pytest.mark.parametrize("how", ["retry", "fork"])
async def test_open_steps_are_sent_again_once_if_the_agent_is_killed_between_two_pieces(
    mesh: Mesh, serve: Serve, how: str
) -> None:
    run = await failed_parent(mesh, "task")
    if how == "retry":
        await run.retry()
    else:
        run = await run.fork(from_step="check.0")
    command = [sys.executable, "-c", KILLED_AFTER_ONE_PIECE, mesh.url, mesh.namespace, "fixed"]
    assert await asyncio.to_thread(subprocess.call, command, timeout=120) == -signal.SIGKILL
    assert 0 < len((await run.head()).open) < WIDTH - 1
    await evict(mesh, "wide")
    await serve(failing_agent(fixed=True))
    await reaches(run, "parked")
    assert len((await run.head()).open) == WIDTH - 1
    assert [record for record in await run.history() if record["what"] == "failed"] == []
    await serve(adder(ran := []))
    assert (await run.result(120), sorted(ran)) == (sum(range(WIDTH - 1)), [*range(WIDTH - 1)])
    assert [chunk.value async for chunk in run.stream()] == ["fixed"]
