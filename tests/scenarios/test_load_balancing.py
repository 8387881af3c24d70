"""Agents pull tasks when they are free, so no task waits while an agent is idle."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter

import pytest

from streammesh import Agent, Mesh
from tests.support.eventually import eventually

WORKERS, SERVICE, LOAD, TASKS = 20, 0.05, 0.8, 3000


@pytest.mark.slow
async def test_twenty_pulling_workers_share_load_fairly_and_leave_no_task_waiting(url: str, namespace: str) -> None:
    """The load is 0.8, with one slot per agent and exponential service times. Fairness is Jain's index."""
    dice = random.Random(10)
    done: Counter[str] = Counter()
    all_busy = asyncio.Barrier(WORKERS)

    def worker(name: str) -> Agent:
        agent = Agent(name, slots=1)

        @agent.capability("serve")
        async def serve(seconds: float) -> None:
            await asyncio.sleep(seconds)  # the service itself
            done[name] += 1

        @agent.capability("meet")
        async def meet() -> None:
            await all_busy.wait()

        return agent

    agents = [worker(f"w{n}") for n in range(WORKERS)]
    async with Mesh.connect(url, namespace=namespace) as mesh:

        async def at_work(agent: Agent) -> None:
            async with Mesh.connect(url, namespace=namespace, patience=None) as own:
                await agent.serve(own)

        serving = [asyncio.create_task(at_work(agent)) for agent in agents]

        async def all_ready() -> bool:
            return sum(one.state == "ready" for one in await mesh.agents()) == WORKERS

        await eventually(all_ready, timeout=30)
        services = [dice.expovariate(1 / SERVICE) for _ in range(TASKS)]
        due = time.monotonic()
        for seconds in services:
            due += dice.expovariate(LOAD * WORKERS / SERVICE)
            await asyncio.sleep(max(0.0, due - time.monotonic()))  # Poisson arrivals
            await mesh.enqueue("serve", seconds=seconds)
        await eventually(lambda: done.total() == TASKS, timeout=30)
        # These tasks finish only if each goes to a different agent.
        for _ in range(20):
            await mesh.results(await mesh.enqueue_many("meet", [{}] * WORKERS), timeout=30)
        for agent in agents:
            agent.stop()
        await asyncio.gather(*serving)
    shares = [done[f"w{n}"] for n in range(WORKERS)]
    jain = sum(shares) ** 2 / (WORKERS * sum(share**2 for share in shares))
    assert jain >= 0.95, f"the shares are {shares}"
