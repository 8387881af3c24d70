"""The agent and the workloads of the `release` group: ``python release_app.py ROLE URL OPTIONS``.

It may run with the package of an older commit, so it uses only the released API and imports nothing from `ops`.
A client runs its workload once for each line of input, and prints the items per second.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import redis.asyncio

import streammesh
from streammesh import Agent, Mesh, Run

CONCURRENT_RUNS = 64


async def echo(n: int) -> int:
    return n


def serve(url: str, slots: int) -> None:
    agent = Agent("release", slots=slots)
    agent.capability("async")(echo)
    for number in range(5):
        agent.capability(f"def-{number}")(lambda n: n)

    @agent.workflow("remote")
    async def remote(run: Run) -> None:
        await run.call("async", n=1)

    @agent.workflow("local")
    async def local(run: Run) -> None:
        for n in range(20):
            await run.step(echo, n)

    agent.run(url)


async def drain(mesh: Mesh, each: int, types: list[str]) -> float:
    """Time a backlog from the first settled task to the last."""
    for name in types:
        await mesh.pause(name)
    # The agent learns of a pause a moment later.
    await asyncio.sleep(0.1)
    for name in types:
        await mesh.enqueue_many(name, [{"n": 1}] * each)
    async with redis.asyncio.from_url(mesh.url) as server:

        async def shrinks_below(limit: int) -> int:
            while (left := sum([await server.xlen(f"{{mesh}}:tasks:{name}") for name in types])) >= limit:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            return int(left)

        await asyncio.gather(*map(mesh.resume, types))
        left, began = await shrinks_below(each * len(types)), time.perf_counter()
        await shrinks_below(1)
        return max(1, left) / (time.perf_counter() - began)


async def calls(mesh: Mesh, count: int) -> float:
    began = time.perf_counter()
    for n in range(count):
        await mesh.call("async", n=n)
    return count / (time.perf_counter() - began)


async def bulk(mesh: Mesh, count: int) -> float:
    payloads, began = [{"n": n} for n in range(count)], time.perf_counter()
    await mesh.enqueue_many("unserved", payloads)
    return count / (time.perf_counter() - began)


async def runs(mesh: Mesh, count: int, workflow: str) -> float:
    remaining, began = iter(range(count)), time.perf_counter()

    async def one_after_another() -> None:
        for _ in remaining:
            await (await mesh.start(workflow)).result()

    await asyncio.gather(*(one_after_another() for _ in range(CONCURRENT_RUNS)))
    return count / (time.perf_counter() - began)


WORKLOADS: dict[str, Callable[..., Awaitable[float]]] = {"drain": drain, "calls": calls, "bulk": bulk, "runs": runs}


async def measure(workload: str, url: str, options: dict[str, Any]) -> None:
    async with Mesh.connect(url) as mesh:
        # This waits for the agent, and loads the scripts.
        await runs(mesh, 5, "remote")
        print(json.dumps(streammesh.__file__), flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(await WORKLOADS[workload](mesh, **options), flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    if sys.argv[1] == "agent":
        serve(sys.argv[2], **json.loads(sys.argv[3]))
    else:
        asyncio.run(measure(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
