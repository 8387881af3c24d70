"""The failure task of work that has exceeded a flow limit can start work, but cannot keep the loop alive."""

from itertools import count

import pytest

from streammesh import Agent, Run, TaskContext
from streammesh.testing import run_until_idle

pytestmark = [pytest.mark.parametrize("mesh", [1, 4], indirect=True), pytest.mark.leaves_work]


def looping(mesh, limit, on_failure):
    """Return an agent whose task `loop` exceeds ``limit``, and the list of the failure tasks that have finished."""
    agent, finished, numbers = Agent("loops"), [], count()
    setattr(mesh.boundaries, limit, 2)

    @agent.capability("failed", retries=0)
    async def failed(ctx: TaskContext) -> None:
        await on_failure(ctx)
        finished.append(ctx.correlation)

    @agent.capability("loop", on_failure="failed")
    async def loop(ctx: TaskContext) -> None:
        # The prefix keeps the flow in one shard, and so under one budget.
        await ctx.mesh.enqueue("loop", id=f"first:{next(numbers)}")

    @agent.workflow("again")
    async def again(run: Run) -> None:
        await run.call("loop")

    agent.capability("alert")(lambda: "sent")
    return agent, finished


@pytest.mark.parametrize("limit", ["hops", "tasks"])
async def test_failure_task_can_call(mesh, limit):
    agent, finished = looping(mesh, limit, lambda ctx: ctx.mesh.call("alert", id="first:alert"))
    await mesh.enqueue("loop", id="first")
    await run_until_idle(mesh, agent)
    assert finished == ["first"]


@pytest.mark.parametrize(("limit", "way", "restarts"), [("hops", "task", 2), ("hops", "run", 1), ("tasks", "task", 1)])
async def test_failure_task_cannot_restart_the_loop_forever(mesh, limit, way, restarts):
    def restart(ctx):
        return ctx.mesh.start("again") if way == "run" else ctx.mesh.enqueue("loop", id=f"first:again{len(finished)}")

    agent, finished = looping(mesh, limit, restart)
    await mesh.enqueue("loop", id="first")
    await run_until_idle(mesh, agent)
    assert len(finished) == restarts
