"""The `values` group on ChasquiMQ: ``python -m ops.bench.values_peer ROLE URL OPTIONS``.

It runs in the peer's virtual environment. The peer has no typed calls, so its user converts with Pydantic.
"""

from __future__ import annotations

import asyncio
import sys
from importlib import import_module
from typing import Any

import uvloop

from ops.bench.value_shapes import SHAPES
from ops.bench.value_turns import AWAITED, Work, take_turns

chasquimq: Any = import_module("chasquimq")


async def agent(url: str) -> None:
    async def handle(job: Any) -> int:
        shape = SHAPES[job.name]
        return int(type(shape.load(job.data["value"])) is type(shape.value))

    await chasquimq.Worker("values", handle, redis_url=url, store_results=True).run()


async def client(url: str) -> None:
    async def batch(work: Work) -> tuple[int, Any]:
        shape = SHAPES[work.shape]
        jobs = [{"name": work.shape, "data": {"value": shape.dump(shape.value)}} for _ in range(shape.batch)]
        ids = [job.id for job in (await queue.add_bulk(jobs))[-AWAITED:]]
        # The peer does not push results. Rare polls for a single one keep the cost of waiting out of the figure.
        while await queue.get_job_result(ids[-1]) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        while None in (results := await queue.get_job_result_bulk(ids)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return len(jobs), results[-1]

    async with chasquimq.Queue("values", redis_url=url) as queue:
        await take_turns(batch)


if __name__ == "__main__":
    uvloop.run({"agent": agent, "client": client}[sys.argv[1]](sys.argv[2]))
