"""An agent limits the memory used by loaded journals, and no run waits for that budget forever."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.runs import journal_memory_budget
from streammesh.agent.runs.journal_memory_budget import JournalMemory
from tests.support.eventually import eventually
from tests.support.serving import serving

pytestmark = pytest.mark.anyio
MB = 1_000_000


async def test_memory_reservations_are_granted_in_request_order() -> None:
    space, inside = JournalMemory(10), []

    async def come(weight: int) -> None:
        await space.reserve(weight)
        inside.append(weight)

    coming = [asyncio.create_task(come(weight)) for weight in (6, 4, 7, 1, 2)]
    await eventually(lambda: len(inside) == 2)
    assert inside == [6, 4]
    space.release(4)
    await asyncio.sleep(0)
    # 1 would fit, and would keep 7 out for ever if there were many of it.
    assert inside == [6, 4]
    space.release(6)
    await asyncio.gather(*coming)
    assert inside == [6, 4, 7, 1, 2]
    assert space.reserved == 10


async def test_journal_larger_than_the_budget_loads_once_no_other_journal_is_in_memory() -> None:
    space = JournalMemory(10)
    await space.reserve(1)
    large = asyncio.create_task(space.reserve(50))
    small = asyncio.create_task(space.reserve(1))
    await asyncio.sleep(0)
    assert not large.done()
    space.release(1)
    await large
    await asyncio.sleep(0)
    assert not small.done()
    space.release(50)
    await small
    assert space.reserved == 1


async def test_the_first_wait_for_the_budget_logs_one_warning_that_names_the_setting(monkeypatch, caplog) -> None:
    monkeypatch.setattr(journal_memory_budget, "WARN_AFTER_S", 0)
    space = JournalMemory(10 << 20)
    await space.reserve(8 << 20)
    waiting = [asyncio.create_task(space.reserve(3 << 20)) for _ in range(3)]
    await eventually(lambda: caplog.messages)
    space.release(8 << 20)
    await asyncio.gather(*waiting)
    (warning,) = caplog.messages
    assert "one needs 3.0 MiB, and active runs hold 8.0 of this agent's 10.0 MiB" in warning
    assert "journal_budget" in warning


async def test_cancelled_memory_reservation_uses_none_of_the_budget() -> None:
    space = JournalMemory(10)
    await space.reserve(10)
    line = [asyncio.create_task(space.reserve(10)) for _ in range(3)]
    await asyncio.sleep(0)
    line[0].cancel()
    line[1].cancel()
    await asyncio.wait(line[:2])
    space.release(10)
    await line[2]
    assert space.reserved == 10


async def test_waiting_run_is_loaded_over_budget_if_no_memory_is_released_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 0.02)
    space = JournalMemory(10)
    await space.reserve(10)
    await asyncio.wait_for(space.reserve(10), 30)
    assert space.reserved == 20


async def test_memory_reserved_by_a_stalled_run_stops_blocking_other_runs_after_a_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 0.02)
    space = JournalMemory(10)
    await space.reserve(10)
    await space.reserve(1)
    space.release(1)
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 600)
    await asyncio.wait_for(space.reserve(10), 30)


async def test_waiting_run_is_not_loaded_over_budget_while_another_journal_is_still_downloading(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 0.01)
    space = JournalMemory(10)
    await space.reserve(10)
    with space.loading():
        waiting = asyncio.create_task(space.reserve(10))
        assert not (await asyncio.wait([waiting], timeout=0.1))[0]
    await asyncio.wait_for(waiting, 30)


async def test_runs_with_large_results_do_not_wait_for_each_other(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 600)
    monkeypatch.setattr("streammesh.agent.runs.run_executor.JOURNAL_BUDGET_BYTES", MB // 4)
    agent = Agent("crawler")

    @agent.capability("fetch")
    async def fetch() -> str:
        await asyncio.sleep(0.01)
        return "x" * 100_000

    @agent.workflow("crawl")
    async def crawl(run: Run) -> int:
        return sum([len(await run.call("fetch")) for _ in range(8)])

    async with serving(mesh, agent):
        assert await mesh.results([await mesh.start("crawl") for _ in range(3)], timeout=30) == [800_000] * 3


async def test_long_journals_are_loaded_only_within_the_budget(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight runs of 2 MB, in room for 5: at most two at a time, whether they end or are parked again."""
    weights: list[int] = []
    former = JournalMemory.reserve

    async def reserve(self: JournalMemory, weight: int) -> None:
        await former(self, weight)
        weights.append(self.reserved)

    monkeypatch.setattr(JournalMemory, "reserve", reserve)
    agent = Agent("a", journal_budget=5 * MB)

    @agent.workflow("long")
    async def long(run: Run) -> int:
        kept = [await run.step(lambda n=n: f"{n}" * MB) for n in range(2)]  # type: ignore[call-overload]
        for _ in range(2):
            await run.signal("go")
        return sum(map(len, kept))

    @agent.workflow("brief")
    async def brief(run: Run) -> int:
        return 1

    async def serve() -> None:
        async with Mesh.connect(url, namespace=namespace, patience=None) as own:
            await agent.serve(own)

    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = asyncio.create_task(serve())
        runs = [await mesh.start("long") for _ in range(8)]

        async def parked() -> bool:
            return all([(await run.head()).state == "parked" for run in runs])

        await eventually(parked, timeout=20)
        assert weights == []
        await asyncio.gather(*(run.signal("go") for run in runs))
        assert await (await mesh.start("brief")).result(10) == 1
        await eventually(lambda: len(weights) == 8, timeout=20)
        await eventually(parked, timeout=20)
        await asyncio.gather(*(run.signal("go") for run in runs))
        assert await asyncio.gather(*(run.result(20) for run in runs)) == [2 * MB] * 8
        agent.stop()
        await working
    assert len(weights) == 16
    assert 2 * MB < max(weights) < 5 * MB


@pytest.mark.parametrize("arrives", ["as input", "as a signal"])
async def test_large_values_are_loaded_only_within_the_budget(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, arrives: str
) -> None:
    monkeypatch.setattr(journal_memory_budget, "STALL_S", 600)
    monkeypatch.setattr("streammesh.agent.runs.run_executor.JOURNAL_BUDGET_BYTES", 5 * MB)
    agent, holding, most, started = Agent("reader"), set(), [0], set()

    async def hold(id: str) -> None:
        holding.add(id)
        most[0] = max(most[0], len(holding))
        await asyncio.sleep(0.1)
        holding.remove(id)

    async def stay_active(id: str) -> None:
        started.add(id)
        await asyncio.Event().wait()

    @agent.workflow("read")
    async def read(run: Run, text: str = "") -> int:
        if not text:
            waiting = asyncio.ensure_future(run.step(stay_active, run.id))
            text = await run.signal("text")
            waiting.cancel()
        await run.step(hold, run.id)
        return len(text)

    text = "x" * 2 * MB
    runs = [await mesh.start("read", text=text if arrives == "as input" else "") for _ in range(6)]
    async with serving(mesh, agent):
        if arrives == "as a signal":
            await eventually(lambda: len(started) == 6)
            await asyncio.gather(*(run.signal("text", text) for run in runs))
        assert await mesh.results(runs, timeout=60) == [2 * MB] * 6
    assert most[0] <= 2


AGENT = """
from streammesh import Agent, Run

agent = Agent("a")


@agent.workflow("keeps")
async def keeps(run: Run, most: int) -> int:
    kept = [await run.signal("news") for _ in range(most)]
    # All of it is in memory while the run lingers.
    await run.call("echo")
    return len(kept)


@agent.workflow("brief")
async def brief(run: Run) -> int:
    return 1


@agent.capability("echo")
async def echo(text: str = "") -> int:
    return len(text)


agent.run()
"""


def peak(agent: subprocess.Popen[bytes]) -> int:
    """The most memory that it has ever had, in MB."""
    return int(Path(f"/proc/{agent.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    """A mesh whose keys are deleted at the end: they hold much."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh
        for key in await mesh.store.command("KEYS", f"{{{namespace}}}:*"):
            await mesh.store.command("UNLINK", key)


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="not applicable: needs Linux's /proc")
@pytest.mark.parametrize("what", ["large signals", "small signals", "entries"])
async def test_agent_memory_stays_below_the_documented_limit(mesh: Mesh, url: str, namespace: str, what: str) -> None:
    """Hundreds of MB that wait for one agent: what it holds at once is bounded, and others are served meanwhile."""
    runs = []
    size, signals, count = (1_000_000, 12, 30) if what == "large signals" else (1, 3_000, 60)
    if what == "entries":
        for _ in range(40):
            await mesh.store.command("XADD", mesh.keys.tasks("echo"), "*", "payload", "x" * 10_000_000)
        for n in range(64):
            await mesh.enqueue("echo", text="x" * 1_000_000, id=f"t{n}")
    else:
        news = [("news", "x" * size)] * signals
        runs = [await mesh.start("keeps", most=signals, signals=news) for _ in range(count)]
    environment = {**os.environ, "STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace}
    agent = subprocess.Popen([sys.executable, "-c", AGENT], stderr=subprocess.DEVNULL, env=environment)
    try:
        assert await (await mesh.start("brief")).result(60) == 1
        assert await mesh.call("echo", timeout=60) == 0
        assert await asyncio.gather(*(run.result(120) for run in runs)) == [signals for _ in runs]
        assert 20 < peak(agent) < 256
    finally:
        agent.kill()
        agent.wait()
