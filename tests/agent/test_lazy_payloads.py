"""A sync handler can enqueue payloads from a lazy iterable, which is consumed in the handler's thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from streammesh import Agent, Mesh, TaskContext
from streammesh.errors import TaskDead
from tests.support.serving import serving

pytestmark = pytest.mark.anyio


async def test_generator_passed_to_enqueue_many_by_a_sync_handler_runs_off_the_event_loop(
    url: str, namespace: str
) -> None:
    agent, release = Agent("importer"), threading.Event()

    @agent.capability("row")
    async def row(n: int) -> int:
        return n

    @agent.capability("import")
    def read(ctx: TaskContext, bad: bool) -> int:
        def rows() -> Iterator[dict[str, int]]:
            assert asyncio._get_running_loop() is None
            assert release.wait(30)
            yield {"n": 1}
            if bad:
                raise ValueError("line 2")

        return len(ctx.run(ctx.mesh.enqueue_many("row", rows())))

    async with Mesh.connect(url, namespace=namespace) as mesh, serving(mesh, agent):
        good, bad = [await mesh.enqueue("import", bad=bad) for bad in (False, True)]
        # While both of them read, the agent does other tasks.
        assert await mesh.call("row", n=2, timeout=30) == 2
        release.set()
        assert await good.result(30) == 1
        with pytest.raises(TaskDead, match="line 2"):
            await bad.result(30)
