"""Limits on runs: order, the ways in which a slot is freed, children, and changes of the limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent import live_declarations, workflow_limits
from streammesh.errors import ConfigError, InvalidName, InvalidSchedule, RunCancelled, RunFailed, StepFailed
from streammesh.inspection.runs.run_listing import RunListing
from streammesh.runs.lost_waits import LostWaits
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle, working
from tests.limits.chats import Chats, end, lines_left, start, waits_for
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded
one_shard = pytest.mark.parametrize("mesh", [1], indirect=True)
several_shards = pytest.mark.parametrize("mesh", [3], indirect=True)


@pytest.fixture(autouse=True)
async def _no_slot_leaks(mesh: Mesh, request: pytest.FixtureRequest) -> AsyncIterator[None]:
    yield
    assert await lines_left(mesh) == []
    if not request.node.get_closest_marker("leaves_work"):
        assert not any((await RunListing(mesh.store, mesh.keys).numbers()).states.values())


@pytest.fixture
async def chats(serve: Serve) -> Chats:
    found = Chats()
    await serve(found.agent)
    return found


def key_of_another_shard(mesh: Mesh, id: str) -> str:
    return next(key for key in "bcdefgh" if mesh.keys.shard_of(key) != mesh.keys.shard_of(id))


# -- order


async def test_runs_of_two_workflows_from_before_the_first_agent_keep_their_order(mesh: Mesh, serve: Serve) -> None:
    # One batch, so that many starts share a millisecond. The backlog is longer than one script call lines up.
    names, chats = [f"a{n}" for n in range(230)], Chats()
    starts = (start(mesh, name, workflow="note" if n % 3 else "turn") for n, name in enumerate(names))
    runs = [run for (run,) in await asyncio.gather(*starts)]
    arrivals = {run.id[2:]: int((await run.head()).fields["arrival"]) for run in runs}
    await serve(chats.agent)
    await end(*await start(mesh, "b1"))
    assert (await waits_for(*runs)).count("chat:a") == 229
    await end(*runs)
    assert [name for name in chats.begun if name != "b1"] == sorted(names, key=arrivals.__getitem__)


@one_shard
async def test_backlog_of_one_key_takes_only_one_shared_slot(mesh: Mesh, serve: Serve) -> None:
    await serve((chats := Chats(total=2)).agent)
    a1, a2, a3, b1, c1 = await start(mesh, "a1", "a2", "a3", "b1", "c1")
    assert await waits_for(a1, a2, a3, b1, c1) == [None, "chat:a", "chat:a", None, "all"]
    await end(a1)
    await chats.have_begun("a1", "b1", "c1")
    assert await waits_for(a2, a3) == ["all", "chat:a"]
    await end(a2, a3, b1, c1)


@one_shard
async def test_raw_xadd_waits_with_the_other_runs_without_a_key(mesh: Mesh, chats: Chats) -> None:
    first = await mesh.start("turn", name="first")
    await mesh.store.command("XADD", mesh.keys.runs("turn"), "*", "id", "raw", "payload", '{"name": "raw"}')
    await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.run("raw")))
    assert await waits_for(mesh.run("raw")) == ["chat:-"]
    await end(first, mesh.run("raw"))


async def test_delayed_run_joins_its_line_when_it_is_due(mesh: Mesh, chats: Chats) -> None:
    (late,), (first,) = await start(mesh, "a1", delay=3600), await start(mesh, "a2")
    await mesh.timers.fire(mesh.keys.shard_of("a"), ahead=7200)
    assert await waits_for(first, late) == [None, "chat:a"]
    await end(first, late)


@pytest.mark.parametrize("in_memory", [False, True])
async def test_run_until_idle_returns_while_a_run_waits_for_a_limit(mesh: Mesh, in_memory: bool) -> None:
    async with Mesh.connect(f"memory://{mesh.namespace}" if in_memory else mesh.url, namespace=mesh.namespace) as own:
        chats, runs = Chats(), await start(own, "a1", "a2")
        await run_until_idle(own, chats.agent)
        assert chats.begun == ["a1"]
        for run in runs:
            await run.signal("end", "sleep")
        await run_until_idle(own, chats.agent)
        assert [await run.result(30) for run in runs] == ["a1", "a2"]


# -- holders


@pytest.mark.parametrize("how", ["succeed", "fail", "cancel", "terminate", "erase"])
async def test_end_of_the_holder_wakes_the_next_run_in_the_same_script(mesh: Mesh, chats: Chats, how: str) -> None:
    first, second, third = await start(mesh, "a1", "a2", "a3")
    await reaches(first, "parked")
    if how == "erase":
        await mesh.erase(runs=[first.id])
    else:
        await (first.signal("end", how) if how in ("succeed", "fail") else getattr(first, how)())
        await reaches(first, {"succeed": "succeeded", "fail": "failed"}.get(how, "cancelled"))
    assert await waits_for(second, third) == [None, "chat:a"]
    await end(second, third)


async def test_holder_keeps_its_slot_while_it_is_paused_and_when_it_continues_as_new(mesh: Mesh, chats: Chats) -> None:
    first, second = await start(mesh, "a1", "a2")
    await first.pause()
    await reaches(first, "paused")
    await first.signal("end", "again")
    await first.resume()
    await chats.have_begun("a1", "a1 again")
    assert await waits_for(second) == ["chat:a"]
    await end(first, second)


@pytest.mark.leaves_work
@pytest.mark.parametrize("lost", ["holder", "line"])
async def test_deleted_key_does_not_block_a_line_forever(mesh: Mesh, chats: Chats, lost: str) -> None:
    first, second = await start(mesh, "a1", "a2")
    await reaches(first, "parked")
    shard = mesh.keys.shard_of("a")
    await mesh.store.command(
        "DEL", mesh.keys.run(first.id) if lost == "holder" else mesh.keys.run_line("chat:a", shard)
    )
    if lost == "line":
        await end(first)
    await LostWaits(mesh.store, mesh.keys).repair(shard, [], interval=0)
    await end(second)


@pytest.mark.parametrize("how", ["retry", "replace", "fork"])
async def test_restarted_run_joins_the_back_of_the_line(mesh: Mesh, chats: Chats, how: str) -> None:
    again, second, third = await start(mesh, "a1", "a2", "a3")
    if how == "replace":
        await start(mesh, "a1", on_conflict="replace")
    else:
        await again.signal("end", "fail")
        await reaches(again, "failed")
        chats.broken = False
        if how == "retry":
            await again.retry()
        else:
            again = await again.fork("check.0")
    await end(second)
    assert await waits_for(third, again) == [None, "chat:a"]
    await end(third, again)


# -- waiting runs


@pytest.mark.parametrize("how", ["cancel", "deadline", "cancel-paused"])
async def test_cancelled_waiting_run_ends_without_running_its_code(mesh: Mesh, chats: Chats, how: str) -> None:
    (first,), (second,) = await start(mesh, "a1"), await start(mesh, "a2", deadline=0.05 if how == "deadline" else None)
    if how == "cancel-paused":
        await second.pause()
    if how != "deadline":
        await second.cancel()
    with pytest.raises(RunCancelled):
        await second.result(30)
    await end(first)
    assert chats.begun == ["a1"]


async def test_signal_pause_and_resume_do_not_move_a_waiting_run(mesh: Mesh, chats: Chats) -> None:
    first, second, third = await start(mesh, "a1", "a2", "a3")
    await second.signal("end")
    assert (await second.head()).state == "parked"
    await second.pause()
    await second.resume()
    assert (await second.head()).state == "parked"
    await second.pause()
    await end(first)
    assert (await second.head()).state == "paused"
    await second.resume()
    await end(third)
    assert chats.begun == ["a1", "a2", "a3"]


# -- children


async def test_tree_of_awaited_children_finishes_and_is_retried_within_one_slot(mesh: Mesh, serve: Serve) -> None:
    chats = Chats(total=1 if mesh.keys.shards == 1 else None)

    async def leaf() -> int:
        if chats.broken:
            raise ValueError("not today")
        return 1

    @chats.agent.workflow("tree", limits=list(chats.agent.limits))
    async def tree(run: Run, depth: int) -> int:
        if not depth:
            return await run.step(leaf)
        return sum(await asyncio.gather(run.child("tree", depth=depth - 1), run.child("unlimited", depth=depth - 1)))

    @chats.agent.workflow("unlimited")
    async def unlimited(run: Run, depth: int) -> int:
        return await run.child(tree, depth=depth)

    async def all_ended() -> bool:
        return not await mesh.runs("open")

    await serve(chats.agent)
    failed = await mesh.start(tree.with_options(key="a"), depth=2)
    await reaches(failed, "failed")
    await eventually(all_ended)
    chats.broken = False
    second = await mesh.start(tree.with_options(key="a"), depth=3)
    await failed.retry()
    assert [await failed.result(30), await second.result(30)] == [4, 8]


@pytest.mark.parametrize("close", ["abandon", "cancel", "terminate"])
async def test_detached_child_waits_behind_its_parent(mesh: Mesh, serve: Serve, close: Any) -> None:
    chats = Chats()

    @chats.agent.workflow("parent", limits=["chat"])
    async def parent(run: Run, name: str) -> None:
        await run.child("turn", name="kid", id="kid", wait=False, close=close)
        await run.signal("end")

    await serve(chats.agent)
    (run,), kid = await start(mesh, "a1", workflow="parent"), mesh.run("a:a1:kid")
    await reaches(run, "parked")
    assert await waits_for(kid) == ["chat:a"]
    await end(run)
    if close == "abandon":
        await end(kid)
    else:
        assert ((await kid.head()).state, chats.begun) == ("cancelled", [])


@pytest.mark.parametrize("detached_first", [False, True])
async def test_awaited_child_that_outlives_its_parent_takes_over_the_slot(
    mesh: Mesh, serve: Serve, detached_first: bool
) -> None:
    chats = Chats()

    @chats.agent.workflow("parent", limits=["chat"])
    async def parent(run: Run, name: str) -> None:
        if detached_first:
            await run.child("turn", name="kid", id="kid", wait=False)
        await run.child("turn", name="kid", id="kid", close="abandon")

    await serve(chats.agent)
    (run,), (second,) = await start(mesh, "a1", workflow="parent"), await start(mesh, "a2")
    await chats.have_begun("kid")
    await run.terminate()
    assert await waits_for(second) == ["chat:a"]
    await end(mesh.run("a:a1:kid"), second)


async def test_waiting_grandchild_gets_the_slot_once_the_detached_child_is_awaited(mesh: Mesh, serve: Serve) -> None:
    chats = Chats()

    @chats.agent.workflow("middle")
    async def middle(run: Run) -> None:
        await run.child("turn", name="detached", id="detached", wait=False)
        await run.child("turn", name="kid", id="kid")

    @chats.agent.workflow("parent", limits=["chat"])
    async def parent(run: Run, name: str) -> None:
        await run.child("middle", id="middle", wait=False)
        await run.signal("await")
        await run.child("middle", id="middle")

    await serve(chats.agent)
    (run,) = await start(mesh, "a1", workflow="parent")
    kid, detached = mesh.run("a:a1:middle:kid"), mesh.run("a:a1:middle:detached")
    await eventually(lambda: mesh.store.command("HGET", mesh.keys.run(kid.id), "waits_for"))
    await run.signal("await")
    await chats.have_begun("kid")
    assert await waits_for(detached) == ["chat:a"]
    await end(run, kid, detached)


async def test_cancellation_ends_the_deadlock_of_runs_that_await_each_others_key(mesh: Mesh, serve: Serve) -> None:
    chats = Chats()

    @chats.agent.workflow("cross", limits=["chat"])
    async def cross(run: Run, other: str) -> None:
        await run.child("turn", {"name": other}, id="kid", key=other)

    runs = [await mesh.start(cross.with_options(key=f"a:{n}"), other=f"a:{1 - n}") for n in range(2)]
    kids = [mesh.run(f"{run.id}:kid") for run in runs]
    await serve(chats.agent)
    for run in runs:
        await reaches(run, "parked")
    assert await waits_for(*kids) == ["chat:a:1", "chat:a:0"]
    await runs[0].cancel()
    await end(kids[1], runs[1])
    assert chats.begun == ["a:0"]


# -- keys


async def test_key_among_keyword_inputs_is_an_input_field(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("a")

    @agent.workflow("lookup")
    async def lookup(run: Run, key: str) -> Any:
        return key if key == "no key" else await run.child("lookup", key=f"no {key}", id="kid")

    await serve(agent)
    run = await mesh.start("lookup", key="key", id="r")
    assert await run.result(30) == "no key"
    assert ["key" in (await mesh.run(id).head()).fields for id in ("r", "r:kid")] == [False, False]


async def test_schedule_passes_its_key_to_its_runs(mesh: Mesh, chats: Chats) -> None:
    (first,) = await start(mesh, "a1")
    schedule = await mesh.schedule("a", workflow="turn", every=3600, input={"name": "timed"}, key="a")
    timed = mesh.run(await schedule.run_now())
    await schedule.remove()
    assert await waits_for(timed) == ["chat:a"]
    await end(first, timed)


@several_shards
async def test_key_of_another_shard_is_rejected(mesh: Mesh, serve: Serve) -> None:
    chats, other = Chats(), key_of_another_shard(mesh, "a")

    @chats.agent.workflow("parent", limits=["chat"])
    async def parent(run: Run, name: str) -> None:
        await run.child("turn", {"name": "kid"}, key=other)

    await serve(chats.agent)
    (run,) = await start(mesh, "a1", workflow="parent")
    with pytest.raises(RunFailed, match="different shard"):
        await run.result(30)
    with pytest.raises(InvalidName, match="different shard"):
        await run.fork("turn.0", other)
    with pytest.raises(InvalidName, match="different shard"):
        await mesh.start("turn", {}, id="a", key=other)
    with pytest.raises(InvalidSchedule, match="different shard"):
        await mesh.schedule("a", workflow="turn", every=60, key=other)


@several_shards
async def test_detached_child_with_a_key_of_another_shard_raises_in_every_replay(mesh: Mesh, serve: Serve) -> None:
    chats, other = Chats(), key_of_another_shard(mesh, "a")

    @chats.agent.workflow("parent")
    async def parent(run: Run, name: str) -> Any:
        try:
            return await run.child("turn", {"name": "kid"}, key=other, wait=False)
        except StepFailed as error:
            await run.sleep(0.001)
            await run.signal("end")
            return str(error)

    await serve(chats.agent)
    (run,) = await start(mesh, "a1", workflow="parent")
    await reaches(run, "parked")
    await end(run)
    assert "with mesh.start in a step" in await run.result(30)
    replay(chats.agent.workflows["parent"], await run.history(), id=run.id)


@several_shards
async def test_retry_starts_the_detached_child_whose_key_was_corrected(mesh: Mesh, serve: Serve) -> None:
    chats, key = Chats(), key_of_another_shard(mesh, "a")

    @chats.agent.workflow("parent")
    async def parent(run: Run, name: str) -> Any:
        return await run.child("turn", {"name": "kid"}, key=key, wait=False)

    await serve(chats.agent)
    (run,) = await start(mesh, "a1", workflow="parent")
    await reaches(run, "failed")
    key = "a"
    await run.retry()
    await end(mesh.run(await run.result(30)))


async def test_start_many_gives_its_key_to_every_run(mesh: Mesh, chats: Chats) -> None:
    @Agent("client").workflow("turn")
    async def turn(run: Run, name: str) -> None: ...

    runs: list[Any] = await mesh.start_many("turn", [{"name": name} for name in "xy"], key="a")
    runs += await mesh.start_many(turn.with_options(key="a"), [{"name": "z"}])
    assert await waits_for(*runs) == [None, "chat:a", "chat:a"]
    await end(*runs)


# -- declarations and overrides


@several_shards
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "other", "concurrency": 1}, "does not declare"),
        ({"rate": (1, 1), "each": "key"}, "rate="),
        ({"strict": True, "each": "key", "on_dead": "stop"}, "on_dead="),
        ({"concurrency": 1}, "shards"),
        ({"concurrency": 1, "each": "key"}, "both name"),
    ],
)
async def test_agent_does_not_start_with_a_limit_that_runs_cannot_have(
    mesh: Mesh, options: dict[str, Any], message: str
) -> None:
    agent = Agent("a")
    agent.limit(**{"name": "x", **options})
    agent.capability("work", limits=["x"] if message == "both name" else [])(lambda: None)

    @agent.workflow("flow", limits=["x"])
    async def flow(run: Run) -> None: ...

    with pytest.raises(ConfigError, match=message):
        await agent.serve(mesh, burst=True)


async def test_override_applies_to_the_waiting_runs_of_every_shard(mesh: Mesh, chats: Chats) -> None:
    await mesh.limits.set("chat", concurrency=0)
    runs = await start(mesh, *(f"{key}{n}" for n in range(3) for key in "abcdefgh"))
    assert all(await waits_for(*runs))
    await mesh.limits.set("chat", concurrency=2)
    assert [*map(bool, await waits_for(*runs))] == [False] * 16 + [True] * 8
    await mesh.limits.reset("chat")
    await end(*runs[:8])
    state = await mesh.limits.get("chat")
    assert state
    assert (state.workflows, state.runs_holding, state.runs_waiting) == (("note", "turn"), 8, 8)
    with pytest.raises(ConfigError, match="cannot have a rate"):
        await mesh.limits.set("chat", rate=(1, 1))
    await end(*runs[8:])


async def test_override_cannot_break_strict_order(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("a")
    agent.limit("chat", each="key", strict=True)

    @agent.workflow("flow", limits=["chat"])
    async def flow(run: Run) -> None: ...

    await serve(agent)
    await mesh.limits.set("chat", concurrency=0)
    with pytest.raises(ConfigError, match="strict order"):
        await mesh.limits.set("chat", concurrency=3)


@pytest.mark.full
@pytest.mark.parametrize("before", [None, 3])
async def test_older_agent_releases_waiting_runs_only_after_a_grace_period(
    mesh: Mesh, serve: Serve, before: int | None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(live_declarations, "SETTLE", 0.0)
    monkeypatch.setattr(live_declarations, "TICK", 0.02)
    await serve(Chats(per_key=before).agent)
    async with working(mesh, Chats().agent):
        holder, *waiting = await start(mesh, "a1", "a2", "a3")
    await eventually(lambda: "unless one returns" in caplog.text)
    await end(*await start(mesh, "b1"))
    await asyncio.sleep(0.2)
    assert await waits_for(*waiting) == ["chat:a", "chat:a"]
    monkeypatch.setattr(workflow_limits, "ROLLBACK_GRACE_S", 0.0)
    await end(*waiting)
    await end(holder)


async def test_new_limit_ignores_runs_in_progress_and_a_rollback_releases_waiting_runs(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    await serve(Chats(per_key=None).agent)
    (earlier,) = await start(mesh, "a1")
    await reaches(earlier, "parked")
    async with working(mesh, Chats().agent):
        holder, *waiting = await start(mesh, "a2", "a3", "a4")
        await end(earlier)
        assert await waits_for(holder, *waiting) == [None, "chat:a", "chat:a"]
    await serve(Chats(per_key=None).agent)
    assert "removing the limit chat of workflow turn" in caplog.text
    await end(*waiting)
    await end(holder)


@one_shard
async def test_added_per_key_limit_applies_to_the_runs_that_already_wait(mesh: Mesh, serve: Serve) -> None:
    runs = await start(mesh, "a1", "b1", "b2", "c1")
    await run_until_idle(mesh, Chats(total=1, per_key=None).agent)
    await serve(Chats(total=3).agent)
    assert await waits_for(*runs) == [None, None, "chat:b", None]
    await end(*runs)
