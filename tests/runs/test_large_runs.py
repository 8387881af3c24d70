"""A large run waits on its agent for slow results, and parks as soon as anything else needs its slot or memory."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections import Counter

import pytest

from streammesh import Agent, Reject, Run
from streammesh.agent.runs import large_runs, run_executor
from streammesh.agent.runs.execution_cache import MIN_RECORDS
from streammesh.agent.runs.large_runs import LARGE_RUN_ITEMS
from streammesh.errors import RunCancelled, RunFailed
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import evict, seen_ready

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.leaves_work]

WIDTH = LARGE_RUN_ITEMS


async def double(n):
    return 2 * n


class Maps:
    """Agents for maps whose tasks end only when the test allows it. ``replays`` counts by run ID."""

    def __init__(self, mesh):
        self.mesh, self.replays, self.serving = mesh, Counter(), {}
        self.permits, self.failing = asyncio.Semaphore(0), set()

    def declare(self, name="maps", *, limited=False, **options):
        # Without the cache, every wake-up shows as a replay.
        agent = Agent(name, **{"run_cache": 0, "grace": 600, **options})
        if limited:
            agent.limit("one", concurrency=1)

        @agent.workflow("map", limits=["one"] if limited else [])
        async def slow_map(run: Run, width: int = WIDTH, limit: int = 2, steps: int = 0):
            self.replays[run.id] += 1
            for n in range(steps):
                await run.step(double, n)
            return sum(await run.map("slow", [{"n": n} for n in range(width)], limit=limit))

        @agent.workflow("listen")
        async def listen(run: Run, steps: int = 0):
            for n in range(steps):
                await run.step(double, n)
            return await run.signal("go")

        return agent

    def with_tasks(self, agent):
        @agent.capability("slow")
        async def slow(n):
            await self.permits.acquire()
            if n in self.failing:
                self.failing.remove(n)
                raise Reject("the model is down")
            return n

        return agent

    async def serve(self, agent):
        self.serving[agent] = asyncio.create_task(agent.serve(self.mesh))
        await seen_ready(self.mesh, agent)
        return agent

    async def add(self, **options):
        return await self.serve(self.declare(**options))

    async def add_worker(self):
        await self.serve(self.with_tasks(Agent("worker", grace=0)))

    async def start_waiting(self, agent, id="r", **input):
        run = await self.mesh.start("map", input, id=id)
        await until_waiting(agent)
        return run

    def permit(self, count):
        for _ in range(count):
            self.permits.release()

    async def one_result(self, run):
        async def results():
            return sum(record["what"] == "done" for record in await run.history())

        before = await results()
        self.permit(1)

        async def has_arrived():
            return await results() > before

        await eventually(has_arrived)

    async def finish(self, run):
        self.permit(WIDTH)
        assert await run.result(120) == sum(range(WIDTH))


def services(agent):
    return agent.serving.parts.run_executor.services


async def until_waiting(agent, count=1):
    await eventually(lambda: agent.serving and len(services(agent).large_runs.waiting) == count)


async def until_state(run, state):
    async def has_state():
        return (await run.head()).state == state

    await eventually(has_state, what=f"{run.id} is {state}")


async def until_freed(agent):
    await eventually(lambda: (services(agent).slots.running, services(agent).journal_memory.reserved) == (0, 0))


@pytest.fixture
async def maps(mesh, monkeypatch):
    monkeypatch.setattr(run_executor, "LINGER_S", 0.005)
    # No test passes because the wait has timed out.
    monkeypatch.setattr(large_runs, "WAIT_PER_ITEM_S", 600.0)
    monkeypatch.setattr(large_runs, "MAX_WAIT_S", 600.0)
    maps = Maps(mesh)
    yield maps
    for agent in maps.serving:
        agent.stop()
    await asyncio.gather(*maps.serving.values())


@pytest.mark.parametrize("limit", [2, 0])
async def test_slow_results_of_a_large_map_cause_no_replay(maps, limit):
    agent = await maps.add()
    await maps.add_worker()
    run = await maps.start_waiting(agent, limit=limit)
    for _ in range(3):
        await maps.one_result(run)
        await until_waiting(agent)
    await maps.finish(run)
    assert maps.replays == {"r": 1}
    await until_freed(agent)


async def test_retried_map_is_replayed_only_once(maps):
    agent = await maps.add(run_cache=None)
    await maps.add_worker()
    maps.failing.add(0)
    run = await maps.start_waiting(agent, limit=1)
    maps.permit(1)
    with pytest.raises(RunFailed):
        await run.result(30)
    await run.retry()
    for _ in range(3):
        await until_waiting(agent)
        await maps.one_result(run)
    await until_waiting(agent)
    assert maps.replays == {"r": 2}


async def test_large_run_parks_if_no_result_arrives_in_time(maps, monkeypatch):
    monkeypatch.setattr(large_runs, "MAX_WAIT_S", 0.05)
    agent = await maps.add()
    await until_state(await maps.mesh.start("map"), "parked")
    await until_freed(agent)


@pytest.mark.parametrize(
    ("workflow", "input", "run_cache"),
    [("map", {"width": 50}, 0), ("listen", {"steps": WIDTH}, 0), ("map", {"width": 1, "steps": WIDTH}, None)],
    ids=["small", "awaits only a signal", "cheap to wake from the cache"],
)
async def test_other_runs_park_as_usual(maps, workflow, input, run_cache):
    await maps.add(run_cache=run_cache)
    await until_state(await maps.mesh.start(workflow, input), "parked")


async def test_result_whose_notification_was_lost_is_found_before_the_long_wait(maps, monkeypatch):
    monkeypatch.setattr(run_executor, "LINGER_S", 600.0)
    agent = await maps.add()
    await maps.add_worker()
    run = await maps.mesh.start("map", width=1, steps=WIDTH, id="r")

    async def has_called():
        return (await run.head()).open

    await eventually(has_called)
    (activation,) = agent.serving.parts.run_executor._activations.values()
    maps.mesh.replies.unwatch("run r", activation._on_notification)
    await maps.one_result(run)
    services(agent).linger = 0.005
    activation._wakeup.set()
    assert await run.result(30) == 0


async def test_large_run_does_not_keep_the_only_slot(maps, monkeypatch):
    monkeypatch.setattr("streammesh.agent.assembly.MAX_ACTIVE_RUNS", 1)
    await maps.add()
    await until_state(await maps.mesh.start("map"), "parked")


async def test_large_run_parks_when_another_run_takes_the_last_slot(maps, monkeypatch):
    monkeypatch.setattr("streammesh.agent.assembly.MAX_ACTIVE_RUNS", 2)
    agent = await maps.add()
    run = await maps.start_waiting(agent)
    await maps.mesh.start("listen")
    await until_state(run, "parked")
    await maps.add_worker()
    await maps.finish(run)


async def test_small_runs_do_not_disturb_a_large_run_while_slots_are_free(maps):
    agent = await maps.add()
    run = await maps.start_waiting(agent)
    for other in [await maps.mesh.start("listen") for _ in range(5)]:
        await until_state(other, "parked")
    assert ((await run.head()).state, maps.replays) == ("running", {"r": 1})


async def test_run_that_has_waited_longest_parks_when_another_run_needs_memory(maps, monkeypatch):
    monkeypatch.setattr("streammesh.agent.runs.journal_memory_budget.STALL_S", 600.0)
    agent = await maps.add(journal_budget=3 * 2**19)
    other = await maps.mesh.start("listen", steps=600)
    await until_state(other, "parked")
    await until_freed(agent)
    older, newer = await maps.start_waiting(agent), await maps.mesh.start("map")
    await until_waiting(agent, 2)
    await other.signal("go", 7)
    assert await other.result(30) == 7
    assert [(await run.head()).state for run in (older, newer)] == ["parked", "running"]


async def test_only_as_many_large_runs_wait_as_fit_in_the_memory_budget(maps):
    agent = await maps.add(journal_budget=2**20)
    first = await maps.start_waiting(agent)
    await until_state(await maps.mesh.start("map"), "parked")
    assert (await first.head()).state == "running"
    assert 0 < services(agent).journal_memory.reserved <= 2**20


async def test_a_run_that_is_busy_again_has_returned_the_memory_that_it_borrowed(maps):
    agent, release = maps.declare(), asyncio.Event()
    entered = []

    async def busy():
        entered.append(True)
        await release.wait()

    @agent.workflow("mixed")
    async def mixed(run: Run):
        mapping = asyncio.create_task(run.map("slow", [{"n": n} for n in range(WIDTH)], limit=2))
        await run.signal("go")
        await run.step(busy)
        mapping.cancel()

    await maps.serve(agent)
    run = await maps.mesh.start(mixed)
    await until_waiting(agent)
    assert services(agent).journal_memory.reserved > 0
    await run.signal("go")
    await eventually(lambda: entered)
    reserved = services(agent).journal_memory.reserved
    release.set()
    assert reserved == 0


async def test_middleware_that_takes_a_connection_does_not_starve_the_tasks_of_a_large_run(maps):
    agent, pool = maps.with_tasks(maps.declare()), asyncio.Semaphore(1)

    @agent.around
    async def connection(work):
        async with pool:
            yield

    await maps.serve(agent)
    maps.permit(3)
    run = await maps.mesh.start("map", limit=1)

    async def has_three_results():
        return sum(record["what"] == "done" for record in await run.history()) == 3

    await eventually(has_three_results)
    await run.terminate()
    maps.permit(1)


async def test_drain_parks_a_waiting_run_without_using_the_grace_period(maps):
    agent = await maps.add()
    run = await maps.start_waiting(agent)
    agent.stop()
    await asyncio.wait_for(asyncio.shield(maps.serving[agent]), 30)
    assert (await run.head()).state == "parked"


async def test_pause_takes_effect_on_a_waiting_run(maps):
    agent = await maps.add()
    run = await maps.start_waiting(agent)
    await run.pause()
    await until_state(run, "paused")
    await until_freed(agent)
    await run.resume()
    await maps.add_worker()
    await maps.finish(run)


@pytest.mark.quick_heartbeats
@pytest.mark.parametrize("action", ["cancel", "terminate"])
async def test_ending_a_waiting_run_frees_its_memory_and_starts_the_next_run_of_its_limit(maps, action):
    agent = await maps.add(limited=True)
    run = await maps.start_waiting(agent)
    following = await maps.mesh.start("map", width=0)
    await getattr(run, action)()
    with pytest.raises(RunCancelled):
        await run.result(30)
    assert await following.result(30) == 0
    await until_freed(agent)


async def test_burst_agent_exits_although_a_large_run_waits_for_other_agents(maps):
    run = await maps.mesh.start("map")
    await asyncio.wait_for(maps.declare().serve(maps.mesh, burst=True), 30)
    assert (await run.head()).state == "parked"


async def test_burst_agent_keeps_a_large_run_while_it_executes_tasks(maps):
    # This task keeps the agent busy before the map's first task is claimed.
    await maps.mesh.enqueue("slow", n=-1)
    agent = maps.with_tasks(maps.declare())
    maps.serving[agent] = asyncio.create_task(agent.serve(maps.mesh, burst=True))
    await eventually(lambda: agent.serving and agent.serving.parts.tasks.settler.held)
    run = await maps.start_waiting(agent)
    maps.permit(1)
    await maps.one_result(run)
    await until_waiting(agent)
    assert maps.replays == {"r": 1}
    await maps.finish(run)


async def test_run_until_idle_does_not_wait_for_a_large_run(maps):
    run = await maps.mesh.start("map")
    await run_until_idle(maps.mesh, maps.declare())
    assert (await run.head()).state == "parked"


async def test_large_run_parks_in_a_mesh_with_a_test_clock(mesh_clock, maps):
    await maps.add()
    await until_state(await maps.mesh.start("map"), "parked")


KILLED_AGENT = f"""
import asyncio
from streammesh import Agent, Mesh
from streammesh.agent.runs import large_runs

large_runs.WAIT_PER_ITEM_S = large_runs.MAX_WAIT_S = 600.0
agent = Agent("killed")

@agent.workflow("map")
async def slow_map(run):
    return sum(await run.map("slow", [dict(n=n) for n in range({WIDTH})], limit=2))

async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        while not (agent.serving and agent.serving.parts.run_executor.services.large_runs.waiting):
            await asyncio.sleep(0.01)
        print("waiting", flush=True)
        await serving

asyncio.run(main())
"""


@pytest.mark.quick_heartbeats
@pytest.mark.timeout(300)
async def test_kills_of_agents_on_which_a_run_only_waits_do_not_count_toward_a_poison_run(maps, script):
    await maps.add_worker()
    run = await maps.mesh.start("map", id="r")
    for _ in range(3):
        process = script(KILLED_AGENT)
        assert await asyncio.to_thread(process.stdout.readline) == "waiting\n"
        process.kill()
        process.wait()
        await evict(maps.mesh, "killed")
        successor = await maps.add()
        await until_state(run, "parked")
        assert "deaths" not in (await run.head()).fields
        successor.stop()
        await maps.serving[successor]
        await maps.one_result(run)
    await maps.add()
    await maps.finish(run)


@pytest.mark.parametrize("limit", [2, 0], ids=["waiting items", "open calls"])
async def test_cache_counts_the_memory_of_a_wide_run(maps, monkeypatch, limit):
    monkeypatch.setattr(large_runs, "MAX_WAIT_S", 0.0)
    # The run takes more than a quarter of this cache.
    cache = services(await maps.add(run_cache=(8_000 if limit else 20_000) * WIDTH)).cache
    tracemalloc.start()
    try:
        await maps.mesh.start("map", limit=limit, steps=MIN_RECORDS)
        estimate = await eventually(lambda: cache.used, timeout=60)
        gc.collect()
        full = tracemalloc.get_traced_memory()[0]
        cache.close()
        gc.collect()
        assert 0.5 < (full - tracemalloc.get_traced_memory()[0]) / estimate < 1.2
    finally:
        tracemalloc.stop()
