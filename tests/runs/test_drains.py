"""A draining agent finishes running local steps and starts no others, so each step runs once."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunCancelled, StepInDoubt
from tests.support.eventually import eventually
from tests.support.serving import serving

KINDS = pytest.mark.parametrize("kind", ["async", "thread"])


class Worker:
    """An agent whose steps ``<name>`` go on until they are let go; ``begun`` and ``ended`` count them."""

    def __init__(self, name: str, kind: str, grace: float = 120.0) -> None:
        self.agent = Agent(name, grace=grace)
        self.gates = {name: threading.Event() for name in ("a", "b", "c")}
        self.begun, self.ended = Counter[str](), Counter[str]()
        self.task: asyncio.Task[None] | None = None
        step = self._awaited if kind == "async" else self._blocking

        @self.agent.workflow("one")
        async def one(run: Run, once: bool = False) -> Any:
            try:
                return await run.step(step, "a", at_most_once=once)
            except StepInDoubt:
                return "in doubt"

        @self.agent.workflow("chain")
        async def chain(run: Run) -> Any:
            return [await run.step(step, name, at_most_once=True) for name in "abc"]

        @self.agent.workflow("beside")
        async def beside(run: Run) -> Any:
            async def then() -> Any:
                first = await run.step(step, "a")
                (count,) = await run.redis(("INCR", run.key("n")))
                return [first, count, await run.step(step, "c", at_most_once=True)]

            return await asyncio.gather(then(), run.step(step, "b", at_most_once=True))

    async def _awaited(self, name: str) -> str:
        self.begun[name] += 1
        await eventually(self.gates[name].is_set, timeout=120)
        self.ended[name] += 1
        return name

    def _blocking(self, name: str) -> str:
        self.begun[name] += 1
        self.gates[name].wait(120)
        self.ended[name] += 1
        return name

    def let(self, names: str) -> None:
        for name in names:
            self.gates[name].set()

    async def start_draining(self) -> None:
        assert self.agent.serving is not None
        runs = self.agent.serving.parts.runs
        assert runs is not None
        self.agent.stop()
        await eventually(lambda: runs.slots.draining)

    async def left(self, timeout: float = 30.0) -> None:
        assert self.task is not None
        await asyncio.wait_for(asyncio.shield(self.task), timeout)


Start = Callable[..., Awaitable[Worker]]


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


@pytest.fixture
async def start(mesh: Mesh) -> AsyncIterator[Start]:
    """``worker = await start(name, kind)``: it serves until the test is over."""
    workers: list[Worker] = []

    async def begin(name: str, kind: str, **options: float) -> Worker:
        worker = Worker(name, kind, **options)
        workers.append(worker)

        async def serve() -> None:
            async with Mesh.connect(mesh.url, namespace=mesh.namespace) as own:
                await worker.agent.serve(own)

        worker.task = asyncio.create_task(serve())
        await eventually(lambda: worker.agent.serving is not None, timeout=30)
        return worker

    yield begin
    for worker in workers:
        worker.let("abc")
        worker.agent.stop()
        await worker.left()


@KINDS
@pytest.mark.parametrize("once", [False, True])
async def test_drain_lets_the_last_step_and_its_run_finish(mesh: Mesh, start: Start, kind: str, once: bool) -> None:
    first = await start("first", kind)
    run = await mesh.start("one", once=once)
    await eventually(lambda: first.begun["a"])
    first.agent.stop()
    with pytest.raises(TimeoutError):
        await first.left(0.5)
    first.let("a")
    await first.left()
    assert await run.result(30) == "a"
    assert first.begun == {"a": 1}


@KINDS
async def test_next_step_starts_on_another_agent_after_a_drain(mesh: Mesh, start: Start, kind: str) -> None:
    first = await start("first", kind)
    run = await mesh.start("chain")
    await eventually(lambda: first.begun["a"])
    await first.start_draining()
    first.let("abc")
    await first.left()
    assert [record["what"] for record in await run.history()] == ["start", "begin", "step"]
    second = await start("second", kind)
    second.let("abc")
    assert await run.result(30) == ["a", "b", "c"]
    assert (first.ended, second.ended) == ({"a": 1}, {"b": 1, "c": 1})


@KINDS
async def test_drain_during_concurrent_steps_executes_each_step_once_across_both_agents(
    mesh: Mesh, start: Start, kind: str
) -> None:
    first = await start("first", kind)
    run = await mesh.start("beside")
    await eventually(lambda: first.begun.total() == 2)
    await first.start_draining()
    first.let("ac")
    await eventually(lambda: first.ended["a"])
    await asyncio.sleep(0.2)
    first.let("b")
    await first.left()
    second = await start("second", kind)
    second.let("abc")
    assert await run.result(30) == [["a", 1, "c"], "b"]
    assert (first.begun, second.begun) == ({"a": 1, "b": 1}, {"c": 1})


async def test_step_that_exceeds_the_grace_period_restarts_on_another_agent(mesh: Mesh, start: Start) -> None:
    first = await start("first", "async", grace=0.5)
    run = await mesh.start("one")
    await eventually(lambda: first.begun["a"])
    first.agent.stop()
    await first.left()
    second = await start("second", "async")
    second.let("a")
    assert await run.result(30) == "a"
    assert (first.ended, second.begun) == ({}, {"a": 1})


async def test_run_cancelled_during_a_drain_does_not_delay_the_agent_exit(mesh: Mesh, start: Start) -> None:
    first = await start("first", "async")
    run = await mesh.start("one")
    await eventually(lambda: first.begun["a"])
    await first.start_draining()
    await run.cancel()
    await first.left()
    with pytest.raises(RunCancelled):
        await run.result(30)


async def test_draining_agent_exits_promptly_if_all_its_runs_have_finished(mesh: Mesh, start: Start) -> None:
    first = await start("first", "async")
    first.let("abc")
    runs = [await mesh.start("one") for _ in range(20)]
    for run in runs:
        await run.result(30)
    first.agent.stop()
    await first.left()


@pytest.mark.parametrize("once", [False, True])
async def test_drain_leaves_steps_waiting_for_a_thread_to_another_agent_unless_they_are_at_most_once(
    mesh: Mesh, once: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "streammesh.agent")
    monkeypatch.setattr("streammesh.agent.runs.local_steps.THREADS", 1)
    begun, go = list[int](), threading.Event()

    def mail(n: int) -> int:
        begun.append(n)
        go.wait(40)
        return n

    async def mails(run: Run) -> list[int]:
        return await asyncio.gather(*(run.step(mail, n, at_most_once=once) for n in range(3)))

    first, second = Agent("first", slots=1), Agent("second")
    for agent in (first, second):
        agent.workflow("mails")(mails)
    async with serving(mesh, first):
        run = await mesh.start("mails")
        await eventually(lambda: begun)
        first.stop()
        await eventually(lambda: "draining: 1 runs" in caplog.text and len(begun) == (3 if once else 1))
        go.set()
    assert len(begun) == (3 if once else 1)
    async with serving(mesh, second):
        assert await run.result(30) == sorted(begun) == [0, 1, 2]
