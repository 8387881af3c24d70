"""Another agent takes over the tasks of a killed agent. `ops/bench/run crash` measures how long that takes."""

from __future__ import annotations

import pytest

from tests.chaos.stage import Seat, Stage
from tests.support.eventually import eventually

pytestmark = pytest.mark.chaos
TASKS = 100


@pytest.mark.timeout(90)
async def test_a_hundred_running_tasks_of_a_killed_agent_run_again(tmp_path):
    async with Stage(tmp_path, seats=1, slots=TASKS, lease=10.0) as stage:
        mesh = stage.inspector
        ids = [f"t{n}" for n in range(TASKS)]
        await mesh.enqueue_many("slow", ({"n": n, "ms": 60_000} for n in range(TASKS)), ids=ids)

        async def owners() -> list[tuple[str, str]]:
            replies = await mesh.store.commands([("HMGET", mesh.keys.task(id), "agent", "attempt") for id in ids])
            return [(agent or "", attempt or "") for agent, attempt in replies]

        async def all_with(seat: Seat, attempt: str) -> bool:
            seat.check()
            return all(agent.startswith(f"a{seat.number}.") and n == attempt for agent, n in await owners())

        first = stage.seats[0]
        await eventually(lambda: all_with(first, "1"), timeout=20, what="the first agent runs them all")
        second = await stage.add()

        async def both_here() -> bool:
            return len(await mesh.agents()) == 2

        await eventually(both_here, timeout=20)
        first.kill()
        await eventually(lambda: all_with(second, "2"), what="the second agent runs them all")
