"""Unique and debounced tasks merge many calls into one task."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from streammesh import Agent, Debounce, Mesh, Run, Unique
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, InvalidSchedule, RunFailed
from streammesh.testing import MeshClock
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


class Desk:
    """An agent that works until the test lets it, and what it has done."""

    def __init__(self) -> None:
        self.go_on = asyncio.Event()
        self.done: list[object] = []
        self.agent = agent = Agent("desk", slots=8)

        @agent.capability("report")
        async def report(quarter: str) -> str:
            self.done.append(quarter)
            await self.go_on.wait()
            return f"{quarter}, {len(self.done)}"

        @agent.capability("index")
        async def index(docs: list[int]) -> int:
            self.done.append(docs)
            return len(docs)

        @agent.workflow("year")
        async def year(run: Run, unique: str = "q3") -> str:
            return str(await run.call("report", quarter="q3", unique=unique))

        self.report, self.index = report, index


async def test_callers_with_the_same_unique_key_share_one_task_and_result(mesh: Mesh, serve: Serve) -> None:
    desk = Desk()
    await serve(desk.agent)
    enqueue, joined = mesh.queue.enqueue, []

    async def counted(*args, **options):
        joined.append(task := await enqueue(*args, **options))
        return task

    mesh.queue.enqueue = counted
    calls = [asyncio.create_task(mesh.call("report", quarter="q3", unique="q3")) for _ in range(20)]
    # With several shards, each call first reads the limits, so a later enqueue can overtake it.
    await eventually(lambda: (len(desk.done), len(joined)) == (1, 20))
    other = await mesh.enqueue(desk.report.with_options(unique=Unique("q3")), quarter="q4")
    assert not other.created
    desk.go_on.set()
    assert {*await asyncio.gather(*calls), await other.result()} == {"q3, 1"}
    again = await mesh.enqueue("report", quarter="q3", unique="q3")
    assert again.created
    assert await again.result() == "q3, 2"


async def test_unique_task_with_the_replace_option_cancels_the_running_duplicate(mesh: Mesh, serve: Serve) -> None:
    desk = Desk()
    await serve(desk.agent)
    old = await mesh.enqueue("report", quarter="old", unique=Unique("report", then="replace"))
    await eventually(lambda: desk.done == ["old"])
    new = await mesh.enqueue("report", quarter="new", unique=Unique("report", then="replace"))
    assert new.created
    assert await eventually(lambda: "new" in desk.done)
    desk.go_on.set()
    assert await new.result() == "new, 2"
    assert await eventually(lambda: _ended(mesh, old.id)) == "cancelled"


async def _ended(mesh: Mesh, id: str) -> str:
    state = (await mesh.task(id).record()).state
    return str(state) if state.final else ""


async def test_result_of_a_unique_task_is_reused_for_the_configured_period(mesh: Mesh, serve: Serve) -> None:
    desk = Desk()
    desk.go_on.set()
    await serve(desk.agent)
    once = Unique("q3", within=timedelta(days=2))
    assert [await mesh.call("report", quarter="q3", unique=once) for _ in range(3)] == ["q3, 1"] * 3


async def test_debounced_calls_merge_into_one_task(mesh: Mesh, serve: Serve) -> None:
    desk = Desk()
    clock = await MeshClock.take(mesh)
    await serve(desk.agent)
    calls = [await mesh.enqueue("index", docs=[n], key="ada", debounce=600) for n in range(30)]
    assert [one.created for one in calls] == [True, *[False] * 29]
    assert {one.id for one in calls} == {calls[0].id}
    await clock.jump(seconds=600)
    assert await calls[-1].result() == 1
    assert desk.done == [[29]]


async def test_debounce_collects_every_item_from_concurrent_producers(mesh: Mesh, serve: Serve) -> None:
    """Many producers at once, several windows."""
    desk = Desk()
    await serve(desk.agent)
    option = Debounce(0.02, longest=0.05, collect=True)

    async def produce(first: int) -> None:
        for n in range(first, first + 50):
            await mesh.enqueue(desk.index.with_options(debounce=option), docs=[n])

    await asyncio.gather(*(produce(first) for first in range(0, 500, 50)))

    def all_done() -> bool:
        return sorted(n for docs in desk.done for n in docs) == list(range(500))  # type: ignore[attr-defined]

    await eventually(all_done)
    assert len(desk.done) < 250


async def test_workflow_calls_and_a_client_enqueue_share_one_task_if_they_use_the_same_unique_key(
    mesh: Mesh, serve: Serve
) -> None:
    desk = Desk()
    await serve(desk.agent)
    # In a mesh with several shards a run and its unique tasks are in one.
    runs = [await mesh.start("year", id=f"acme:{n}", unique="acme") for n in range(3)]
    await eventually(lambda: len(desk.done) == 1)
    mine = await mesh.enqueue("report", quarter="q3", unique="acme")
    assert not mine.created

    async def waiting() -> bool:
        record = await mesh.task(mine.id).record()
        return record.fields.get("waiters", "").count("run=") == 3

    await eventually(waiting)
    await runs[0].cancel()
    desk.go_on.set()
    assert await mesh.results(runs[1:]) == ["q3, 1"] * 2
    assert await mine.result() == "q3, 1"


async def test_schedule_applies_key_cost_and_unique_options_to_its_tasks(mesh: Mesh, serve: Serve) -> None:
    desk = Desk()
    await serve(desk.agent)
    handle = await mesh.schedule(
        "daily", task="report", every=3600, input={"quarter": "q3"}, key="ada", cost=3, unique="daily"
    )
    first = await handle.run_now()
    assert await handle.run_now() == first
    record = await mesh.task(first).record()
    assert (record.fields["key"], record.fields["cost"]) == ("ada", "3")
    desk.go_on.set()
    assert await mesh.task(first).result() == "q3, 1"
    another = await handle.run_now()
    assert another != first
    assert await mesh.task(another).result() == "q3, 2"
    await handle.remove()


@pytest.mark.leaves_work
@pytest.mark.everywhere
async def test_invalid_deduplication_options_raise_with_a_fix(mesh: Mesh, serve: Serve) -> None:
    with pytest.raises(ConfigError, match="not both"):
        await mesh.enqueue("report", unique="a", debounce=5)
    with pytest.raises(ConfigError, match="cannot be combined with id=, delay= or at="):
        await mesh.enqueue("report", id="a", debounce=5)
    with pytest.raises(InvalidName, match="without spaces"):
        await mesh.enqueue("report", unique="two words")
    with pytest.raises(ConfigError, match="expected a string or Unique"):
        await mesh.enqueue("report", unique=True)  # type: ignore[call-overload]
    with pytest.raises(ConfigError, match="finished, started"):
        await mesh.enqueue("report", unique=Unique("a", until="dead"))
    with pytest.raises(InvalidPayload, match="one field, whose value is a list"):
        await mesh.enqueue("index", docs=[1], more=2, debounce=Debounce(1, collect=True))
    with pytest.raises(InvalidSchedule, match="only to task="):
        await mesh.schedule("s", workflow="year", every=60, unique="ada")
    if mesh.keys.shards > 1:
        await _other_shards(mesh, serve)


async def _other_shards(mesh: Mesh, serve: Serve) -> None:
    """A task, a schedule or a run on different shard than its key is refused."""
    far = next(f"k{n}" for n in range(100) if mesh.keys.shard_of(f"k{n}") != mesh.keys.shard_of("a"))
    with pytest.raises(InvalidName, match=f"such as {far}:a"):
        await mesh.enqueue("report", id="a", unique=far)
    assert (await mesh.enqueue("report", quarter="q3", id=f"{far}:a", unique=far)).created
    with pytest.raises(InvalidSchedule, match="a different shard"):
        await mesh.schedule("a", task="report", every=60, unique=far)
    desk = Desk()
    desk.go_on.set()
    await serve(desk.agent)
    with pytest.raises(RunFailed, match="different shard"):
        await (await mesh.start("year", id="a", unique=far)).result()


@pytest.mark.parametrize("mesh", [1], indirect=True)  # tasks that are forwarded between shards have no order
async def test_unique_task_takes_the_queue_position_of_the_task_that_it_replaces(mesh: Mesh) -> None:
    agent, begun = Agent("market"), list[str]()
    agent.limit("api", concurrency=1)

    @agent.capability("push", limits=["api"])
    async def push(item: str) -> None:
        begun.append(item)

    # So that the mesh knows the limit.
    await run_until_idle(mesh, agent)
    newest = push.with_options(unique=Unique("lamp", then="replace"))
    await mesh.enqueue(newest, item="lamp: 3")
    await mesh.enqueue(push, item="vase: 1")
    await mesh.enqueue(newest, item="lamp: 2")
    await run_until_idle(mesh, agent)
    assert begun == ["lamp: 2", "vase: 1"]
