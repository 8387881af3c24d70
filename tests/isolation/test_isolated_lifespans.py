"""An isolated lifespan opens once in each worker process, and never in the agent."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import contextmanager

import pytest

from streammesh import Agent, Mesh, MeshError
from streammesh.errors import AgentDied, ConfigError, Refused, WorkerDied
from streammesh.handlers import lifespan_scope
from streammesh.isolation import process_pool
from streammesh.runtime.recycling import Recycling
from streammesh.testing import run_until_idle, working
from tests.isolation import model_app
from tests.isolation.model_app import Model, file, make
from tests.support.eventually import eventually


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_FOLDER", str(tmp_path))


def pids(event):
    return [*map(int, file(event).read_text().split())] if file(event).exists() else []


@contextmanager
def present(name):
    file(name).touch()
    try:
        yield
    finally:
        file(name).unlink()


def call(mesh, kind):
    payload = {"text": "a"} if kind == "embed" else {}
    return asyncio.ensure_future(mesh.request(kind) if kind == "ask" else mesh.call(kind, payload))


async def test_one_worker_serves_every_kind_of_call_and_stays(mesh, monkeypatch):
    monkeypatch.setattr(process_pool, "IDLE_TIMEOUT_S", 0)
    async with working(mesh, agent := make()):
        [worker] = pids("load")
        assert await asyncio.gather(*(call(mesh, kind) for kind in ("infer", "embed", "ask") * 3)) == [worker] * 9
        assert [await mesh.call("stream") for _ in range(2)] == [[agent.serving.id, worker]] * 2
        tasks = await mesh.call("scatter", fails=False)
        with pytest.raises(MeshError, match="TimeoutError"):
            await mesh.call("scatter", fails=True)
        assert await mesh.call("scatter", fails=False) == tasks
        for roles in (None, ["gpu"]):
            assert (await mesh.vote("Which?", ["a", "b"], roles=roles)).winner == "b"
            assert (await mesh.vote("Veto?", ["a", "b"], roles=roles, veto=True)).tally == {"a": None, "b": 0}
        with pytest.raises(Refused, match="not this one"):
            await mesh.request("ask", "refuse", to="gpu")
        empty, invalid, good = await mesh.enqueue_many("embed", [{"text": ""}, {"text": []}, {"text": "good"}])
        assert [chunk.value async for chunk in good.stream()] == ["good"]
        for task, error in ((empty, "empty"), (invalid, "the payload is invalid")):
            with pytest.raises(MeshError, match=error):
                await task.result(30)
        length, other = await mesh.call("lengths", text="x" * 1_100_000)
        assert length == 1_100_000
    assert len({worker, other, os.getpid()}) == 3
    assert pids("load") == pids("close") == [*{*pids("call")}] == [worker]


async def test_workers_are_added_up_to_at_once(mesh):
    async with working(mesh, make(2)):
        with present("hold-call"):
            calls = [call(mesh, kind) for kind in ("infer", "embed", "ask") * 2]
            await eventually(lambda: len(pids("call")) == 2)
        assert len({*await asyncio.gather(*calls)}) == len(pids("load")) == 2


@pytest.mark.costly
async def test_a_killed_worker_is_replaced_and_the_error_names_the_cause(mesh, caplog):
    async with working(mesh, make()):
        for number, kind in enumerate(("infer", "embed", "ask"), 1):
            with present("hold-call"):
                running = call(mesh, kind)
                await eventually(lambda number=number: len(pids("call")) == number)
                os.kill(pids("call")[-1], signal.SIGKILL)
                with pytest.raises(MeshError, match=r"SIGKILL.*memory runs out"):
                    await running
        os.kill(await call(mesh, "infer"), signal.SIGKILL)
        await eventually(lambda: len(pids("load")) == 5)
        assert "SIGKILL (signal 9) while holding lifespan read, load" in caplog.text
        assert await call(mesh, "infer") == pids("load")[-1]


async def test_tasks_stay_in_their_queue_until_a_failed_reload_succeeds(mesh, caplog):
    async with working(mesh, agent := make(retries=1)):
        with present("broken"), present("hold-call"):
            request = call(mesh, "ask")
            os.kill(*await eventually(lambda: pids("call")), signal.SIGKILL)
            await eventually(lambda: len(pids("load")) > 1)
            task = await mesh.enqueue("infer")
            await eventually(lambda: "OSError: the weights are missing" in caplog.text)
            assert agent.serving.card.now().fields["failing"] == "OSError in lifespan read, load"
            assert (await task.record()).state == "queued"
        assert await request == await task.result(30) == pids("load")[-1]
        assert not agent.serving.card.now().fields["failing"]


async def test_a_request_that_has_started_once_is_not_reported_as_refused(mesh):
    async with working(mesh, make(retries=1, grace=0)):
        for name in ("hold-load", "hold-call"):
            file(name).touch()
        request = call(mesh, "ask")
        os.kill(*await eventually(lambda: pids("call")), signal.SIGKILL)
        await eventually(lambda: len(pids("load")) == 2)
    with pytest.raises(AgentDied):
        await request


async def test_a_timeout_kills_the_worker_and_does_not_count_the_next_load(mesh):
    async with working(mesh, make(timeout=0.1)):
        with present("hold-call"):
            for kind in ("infer", "embed", "ask"):
                with pytest.raises(MeshError, match=r"took longer than 0\.1 s"):
                    await call(mesh, kind)
        await eventually(lambda: len(pids("load")) == 4)


async def test_a_sender_that_gives_up_costs_no_load(mesh, caplog):
    async with working(mesh, make()):
        with present("hold-call"):
            with pytest.raises(MeshError):
                await mesh.request("ask", timeout=2)
            await eventually(lambda: "passed its deadline" in caplog.text)
        assert [await call(mesh, "infer")] == pids("load")


async def test_an_early_decision_costs_no_load(mesh):
    chair = Agent("chair")

    @chair.votes()
    async def vote(ballot):
        return await eventually(lambda: pids("call") and "a")

    async with working(mesh, agent := make(), chair):
        with present("hold-call"):
            assert (await mesh.vote("Which?", ["a", "b"], roles={"chair": 2, "gpu": 1}, quorum=1)).winner == "a"
            await eventually(lambda: not any(claimer.settler.held for claimer in agent.serving.parts.dedicated))
        assert [await call(mesh, "infer")] == pids("load")


async def test_work_for_a_name_leaves_a_replica_that_is_loading(mesh):
    async with working(mesh, agent := make()), working(mesh, make()):
        first, second = pids("load")
        with present("hold-load"):
            os.kill(first, signal.SIGKILL)
            await eventually(lambda: agent.serving.card.now().fields["busy"] == agent.slots)
            assert await mesh.call("infer", to="gpu", timeout=30) == second


async def test_a_recycled_worker_closes_its_lifespans_and_is_replaced(mesh):
    agent = make()
    agent.recycling = Recycling(max_tasks=2)
    async with working(mesh, agent):
        first, second, third = [await call(mesh, "infer") for _ in range(3)]
        assert (pids("load"), pids("close")) == ([first, third], [second])


@pytest.mark.parametrize("end", ["stop", "kill", "error"])
async def test_the_agent_does_not_join_without_a_first_load(mesh, end, monkeypatch, caplog):
    monkeypatch.setattr(lifespan_scope, "SLOW_STARTUP_S", 0.01)
    agent = make()
    file("broken").touch()
    with present("hold-load"):
        serving = asyncio.create_task(agent.serve(mesh))
        [worker] = await eventually(lambda: "its lifespan read has been opening" in caplog.text and pids("load"))
        assert await mesh.agents() == []
        if end == "stop":
            agent.stop()
            await serving
        elif end == "kill":
            os.kill(worker, signal.SIGKILL)
            with pytest.raises(WorkerDied, match=r"SIGKILL .* while opening lifespan"):
                await serving
    if end == "error":
        with pytest.raises(OSError, match="the weights are missing"):
            await serving
    with pytest.raises(ProcessLookupError):
        os.kill(worker, 0)


@pytest.mark.realtime
async def test_a_call_that_holds_the_gil_for_three_leases_runs_once(mesh):
    async with working(mesh, make(lease=1), make(lease=1)):
        await mesh.call("hold_gil", seconds=4)
    assert (len(pids("call")), len(pids("load"))) == (1, 2)


async def test_a_pool_without_the_handlers_loads_nothing(mesh):
    agent = make()
    agent._pool = {"lengths"}
    async with working(mesh, agent):
        with pytest.raises(MeshError, match="ask"):
            await mesh.request("ask")
    assert pids("load") == []


async def test_a_broadcast_reaches_the_worker_of_each_included_role(mesh):
    host = Agent("panel")
    for role in map(Agent, ("legal", "risk")):
        role.lifespan(model_app.read, isolation="process")
        role.lifespan(model_app.load, isolation="process", at_once=1)
        role.on("ask", isolation="process")(model_app.ask)
        host.include(role)
    async with working(mesh, host):
        await mesh.broadcast("ask")
        await eventually(lambda: len(pids("call")) == 2)
    assert sorted(pids("call")) == sorted({*pids("load")})


async def test_a_test_without_isolation_opens_the_lifespan_in_the_agent(mesh):
    tasks = [await mesh.enqueue("infer"), await mesh.enqueue("embed", text="a")]
    await run_until_idle(mesh, make(), isolation=False)
    assert {*pids("load"), *[await task.result(0) for task in tasks]} == {os.getpid()}


async def plain() -> AsyncIterator[Model]:
    yield Model()


async def connected(mesh: Mesh) -> AsyncIterator[Model]:
    yield Model()


async def untyped():
    yield Model()


@pytest.mark.parametrize(
    ("lifespan", "opens", "runs", "error"),
    [
        (plain, "process", None, "'model' needs lifespan plain, which opens only in worker processes"),
        (plain, None, "process", "pass isolation='process' to both"),
        (plain, "thread", None, "expected 'process' or None"),
        (connected, "process", "process", "remove its parameter 'mesh'"),
        (untyped, "process", "process", "only by its annotation"),
    ],
)
async def test_a_wrong_declaration_names_the_fix(mesh, lifespan, opens, runs, error):
    async def serve():
        agent = Agent("gpu")
        agent.lifespan(isolation=opens)(lifespan)
        agent.capability("infer", isolation=runs)(model_app.infer)
        await agent.serve(mesh)

    with pytest.raises(ConfigError, match=error):
        await serve()
