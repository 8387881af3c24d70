"""Redis memory for each kind of record, and how close the projection of `streammesh doctor` is to a steady state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from statistics import fmean

from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Run
from streammesh.inspection.memory_forecast import Forecast
from streammesh.inspection.memory_usage import read_usage
from streammesh.inspection.server_memory import read_server_memory
from streammesh.testing import working

__all__ = ["measure"]

Submit = Callable[[Mesh], Awaitable[object]]

#: Row of the sizing table -> how to add one item, and by how much to divide the number of items.
ITEMS: dict[str, tuple[Submit, int]] = {
    "a queued task": (lambda mesh: mesh.enqueue("unserved", text="hello"), 1),
    "a finished task": (lambda mesh: mesh.enqueue("echo", text="hello"), 1),
    "a finished task with a header": (lambda mesh: mesh.enqueue("echo", {"text": "hello"}, headers={"to": "ada"}), 1),
    "a finished task with 1 kB in and 1 kB out": (lambda mesh: mesh.enqueue("echo", text="x" * 1000), 1),
    "a dead task with its letter": (lambda mesh: mesh.enqueue("fail"), 1),
    "a parked run": (lambda mesh: mesh.start("parked"), 1),
    "a finished run of 10 local steps": (lambda mesh: mesh.start("steps"), 3),
    "a finished run of 10 tasks, with its tasks": (lambda mesh: mesh.start("calls", capability="echo"), 6),
    "the same when its tasks have expired": (lambda mesh: mesh.start("calls", capability="once"), 6),
}
#: Load -> how to add one item, and the items per second.
LOADS: dict[str, tuple[Submit, float]] = {
    "tasks": (lambda mesh: mesh.enqueue("echo", text="x" * 200), 100),
    "runs": (lambda mesh: mesh.start("calls", capability="echo"), 10),
}


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure the sizing table, then compare the projection before any record has expired with the later memory."""
    logging.getLogger("streammesh").setLevel(logging.CRITICAL)  # the dead letters are intended
    figures = []
    for name, (submit, divisor) in ITEMS.items():
        say(f"sizing: {name}")
        measured, estimated = asyncio.run(_item(submit, size.sized // divisor))
        figures.append(Figure(name, "bytes", (measured,), "doctor's estimate", (estimated,)))

    async def loads() -> list[tuple[float, float, float]]:
        return await asyncio.gather(*(_steady(*load, size.projected) for load in LOADS.values()))

    say(f"sizing: steady loads with a retention of {size.projected:g} s")
    for name, (early, projected, steady) in zip(LOADS, asyncio.run(loads()), strict=True):
        figures += [
            Figure.shown(f"{name}: memory at the time of the projection", "MiB", [early / 2**20]),
            Figure.shown(f"{name}: projected need", "MiB", [projected / 2**20]),
            Figure.shown(f"{name}: steady state", "MiB", [steady / 2**20]),
            Figure.at_most(f"{name}: error of the projection", "%", [abs(projected / steady - 1) * 100], 25),
        ]
    return figures


def _agent(retention: float) -> Agent:
    agent = Agent("sizing", lease=4)

    @agent.capability("echo", retention=retention)
    async def echo(text: str) -> str:
        return text

    @agent.capability("once", retention=0)
    async def once(text: str) -> str:
        return text

    @agent.capability("fail")
    async def fail() -> None:
        raise ValueError("the address has no domain")

    async def double(n: int) -> int:
        return 2 * n

    @agent.workflow("steps", retention=retention)
    async def steps(run: Run) -> int:
        return sum([await run.step(double, n) for n in range(10)])

    @agent.workflow("calls", retention=retention)
    async def calls(run: Run, capability: str) -> int:
        return len([await run.call(capability, text="hello") for _ in range(10)])

    @agent.workflow("parked")
    async def parked(run: Run) -> None:
        await run.signal("go")

    return agent


@asynccontextmanager
async def _site(retention: float) -> AsyncIterator[Mesh]:
    with Server() as server:
        async with Mesh.connect(server.url) as mesh, working(mesh, _agent(retention)):
            yield mesh


async def _forecast(mesh: Mesh) -> tuple[int, Forecast]:
    servers = await read_server_memory(mesh.store, mesh.keys)
    usages, _ = await read_usage(mesh.store, mesh.keys, servers)
    used = servers[0].used or 0
    return used, Forecast.of(used, usages)


async def _wait_until_idle(mesh: Mesh) -> None:
    async with asyncio.timeout(300):
        while True:
            runs, capabilities = await mesh.runlist.numbers(), await mesh.status.capabilities()
            if not any(runs.active.values()) and not any(
                one.agents * (one.waiting + one.running) for one in capabilities
            ):
                return
            await asyncio.sleep(0.1)


async def _item(submit: Submit, count: int) -> tuple[float, float]:
    """Return the measured and the estimated bytes of an item."""

    async def add(mesh: Mesh) -> tuple[float, float]:
        for start in range(0, count, 50):
            await asyncio.gather(*(submit(mesh) for _ in range(min(50, count - start))))
        await _wait_until_idle(mesh)
        # The agent reports its counts with the next heartbeat.
        await asyncio.sleep(1.5)
        # Events and replies are bounded, so they do not belong to an item.
        for key in (mesh.keys.events(), *await mesh.store.command("KEYS", mesh.keys.replies("*"))):
            await mesh.store.command("XTRIM", key, "MAXLEN", 0)
        _, forecast = await _forecast(mesh)
        # Redis 8 counts the garbage of scripts as used memory.
        await mesh.store.command("SCRIPT", "FLUSH", "SYNC")
        info = (await mesh.store.server_info())[None]
        data = int(info["used_memory"]) - int(info["mem_not_counted_for_evict"]) - int(info["mem_clients_normal"])
        return data, sum(share.held for share in forecast.shares)

    async with _site(3600) as mesh:
        # The first round creates the keys and opens the connections.
        before, after = await add(mesh), await add(mesh)
    return (after[0] - before[0]) / count, (after[1] - before[1]) / count


async def _steady(submit: Submit, rate: float, retention: float) -> tuple[float, float, float]:
    """Return the memory and the projected need after 40 % of the retention, and the mean memory after its end."""

    async def load(mesh: Mesh) -> None:
        began, sent = time.monotonic(), 0
        while True:
            due = int((time.monotonic() - began) * rate) - sent
            await asyncio.gather(asyncio.sleep(0.1), *(submit(mesh) for _ in range(due)))
            sent += due

    async with _site(retention) as mesh, asyncio.TaskGroup() as group:
        loading = group.create_task(load(mesh))
        await asyncio.sleep(0.4 * retention)
        early, forecast = await _forecast(mesh)
        await asyncio.sleep(0.65 * retention)
        steady = []
        for _ in range(10):
            steady.append((await read_server_memory(mesh.store, mesh.keys))[0].used or 0)
            await asyncio.sleep(0.01 * retention)
        loading.cancel()
    return early, forecast.need, fmean(steady)
