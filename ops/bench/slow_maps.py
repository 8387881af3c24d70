"""The CPU time that an agent spends on one more result of a `run.map` whose results arrive slowly."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from ops.bench.figures import Figure
from ops.bench.process import Child, Server
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import RunFailed

__all__ = ["measure"]

#: The seconds between results. A small run parks after 0.2 s.
GAP_S = 0.6
RESULTS_PER_ROUND = 6
PATIENCE_S = 300.0
#: By name: the map's limit, the share of its items that are done, and whether the run has been retried.
CASES = {"20 at a time": (20, 0.7, False), "no limit": (0, 0.1, False), "after a retry": (20, 0.7, True)}


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Compare two maps, of which one is ten times as large. Each has a separate agent, and they run concurrently."""
    figures = []
    for name, case in CASES.items():
        small, large = asyncio.run(_compare(size, *case))
        say(f"slow-maps: {name}: {max(small):.1f} and {max(large):.1f} ms at most")
        floor = f"a map of {size.fan:,}"
        figures += [
            Figure.shown(f"agent CPU per slow result, {floor}, {name}", "ms", small),
            Figure.against(f"the same in a map of {10 * size.fan:,}", "ms", large, floor, small, most=2),
        ]
    return figures


async def _compare(size: Size, limit: int, done: float, retried: bool) -> list[list[float]]:
    results = min(RESULTS_PER_ROUND, size.fan // 10)
    async with AsyncExitStack() as stack:
        maps = [await stack.enter_async_context(_opened()) for _ in range(2)]
        widths = size.fan, 10 * size.fan
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(
                *(one.prepare(n, limit, int(n * done), retried) for one, n in zip(maps, widths, strict=True))
            )
            # The smaller map may have parked while the larger one was being prepared.
            await asyncio.gather(*(one.warm_up() for one in maps))
            rounds = [await asyncio.gather(*(one.cost(results) for one in maps)) for _ in range(size.rounds)]
    return [[*costs] for costs in zip(*rounds, strict=True)]


class _SlowMap:
    """One run on the agent ``child``. Its tasks run in this process, and each waits for a permit."""

    def __init__(self, mesh: Mesh, child: Child) -> None:
        self._mesh, self._child = mesh, child
        self._permits = asyncio.Semaphore(0)
        self._ended = 0
        self._failing = -1
        self.worker = Agent("slow")

        @self.worker.capability("slow")
        async def slow(n: int) -> int:
            if n == self._failing:
                self._failing = -1
                raise Reject("the model is down")
            await self._permits.acquire()
            self._ended += 1
            return n

    async def prepare(self, width: int, limit: int, done: int, retried: bool) -> None:
        self._failing = done if retried else -1
        run = await self._mesh.start("slow_map", id="map", width=width, limit=limit)
        self._permit(done)
        if retried:
            with suppress(RunFailed):
                await run.result(PATIENCE_S)
            await run.retry()
        while self._ended < done:  # noqa: ASYNC110 (set-up, where a poll is simplest)
            await asyncio.sleep(0.05)
        await self._until_idle()

    async def warm_up(self) -> None:
        await self.cost(1)
        await self._until_idle()

    async def cost(self, results: int) -> float:
        """Return the agent's CPU milliseconds per result, including its idle work in between."""
        before, goal = self._cpu_ms(), self._ended + results
        for _ in range(results):
            self._permit(1)
            await asyncio.sleep(GAP_S)
        if self._ended != goal:
            raise RuntimeError(f"{self._ended} tasks have ended instead of {goal}")
        return (self._cpu_ms() - before) / results

    async def end(self) -> None:
        """Cancel the remaining tasks, so that the worker can drain."""
        await self._mesh.run("map").terminate()

    def _permit(self, count: int) -> None:
        for _ in range(count):
            self._permits.release()

    async def _until_idle(self) -> None:
        while True:
            before = self._cpu_ms()
            await asyncio.sleep(GAP_S)
            if self._cpu_ms() - before < 20:
                return

    def _cpu_ms(self) -> float:
        # `Child.cpu` counts in ticks of 10 ms.
        self._child.say("cpu")
        return float(self._child.hear(PATIENCE_S))


@asynccontextmanager
async def _opened() -> AsyncIterator[_SlowMap]:
    async with AsyncExitStack() as stack:
        server = stack.enter_context(Server())
        child = Child("agent", server.url, {}, command=(sys.executable, "-m", "ops.bench.slow_maps"))
        stack.callback(child.kill)
        mesh = await stack.enter_async_context(Mesh.connect(server.url))
        slow_map = _SlowMap(mesh, child.ready())
        serving = asyncio.create_task(slow_map.worker.serve(mesh))
        try:
            yield slow_map
            await slow_map.end()
        finally:
            slow_map.worker.stop()
            await serving


async def _serve(url: str) -> None:
    """Execute the workflow, and answer each line of standard input with the CPU milliseconds used so far."""
    agent = Agent("maps")

    @agent.workflow("slow_map")
    async def slow_map(run: Run, width: int, limit: int) -> int:
        return len(await run.map("slow", [{"n": n} for n in range(width)], limit=limit))

    async with Mesh.connect(url) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        print(json.dumps("ready"), flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(time.process_time() * 1000, flush=True)
        agent.stop()
        await serving


if __name__ == "__main__":
    # The failure before the retry and the length of the journal are intended.
    logging.disable(logging.ERROR)
    asyncio.run(_serve(sys.argv[2]))
