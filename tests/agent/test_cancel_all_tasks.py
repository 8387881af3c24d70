"""`asyncio.all_tasks()` lists the application's tasks but not the agent's, so cancelling them all is safe."""

from __future__ import annotations

import asyncio
import signal
import subprocess
from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh, sync
from tests.conftest import PATIENCE, ended
from tests.support.eventually import eventually_sync

pytestmark = pytest.mark.sharded

HOSTILE = """
import asyncio
from streammesh import Agent, Message, Run, TaskContext
agent = Agent("hostile", grace=5)
gate = asyncio.Event()

async def cancel_all():
    found = asyncio.all_tasks() - {asyncio.current_task()}
    for task in found:
        task.cancel()
    return len(found)

agent.capability("cancel")(cancel_all)

@agent.on("cancel")
async def told(message: Message) -> int:
    return await cancel_all()

@agent.workflow("cancel")
async def run(run: Run) -> int:
    return await run.step(cancel_all)

@agent.capability("hold")
async def hold() -> str:
    await gate.wait()
    return "held"

@agent.capability("hold-in-thread")
def hold_in_thread(ctx: TaskContext) -> str:
    return ctx.run(hold())

@agent.capability("let-go")
async def let_go() -> None:
    gate.set()

raise SystemExit(agent.run(URL, namespace=SPACE))
"""


@pytest.mark.full
def test_handler_that_cancels_all_asyncio_tasks_does_not_stop_other_handlers_or_the_agent(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    program = script(HOSTILE)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        neighbours = [mesh.enqueue("hold"), mesh.enqueue("hold-in-thread")]
        eventually_sync(
            lambda: all(one.record().state == "running" for one in neighbours), PATIENCE, "the neighbours are at work"
        )
        # A loop's first task is found, as libraries expect it; whoever cancels that cancels nothing.
        assert mesh.call("cancel", timeout=PATIENCE) == 1
        assert mesh.start("cancel").result(PATIENCE) == 1
        assert mesh.request("cancel", to="hostile", timeout=PATIENCE) == 1
        mesh.call("let-go", timeout=PATIENCE)
        assert [one.result(PATIENCE) for one in neighbours] == ["held", "held"]
        program.send_signal(signal.SIGTERM)
        code, _, err = ended(program)
    assert (code, "destroyed" in err) == (143, False), err


@pytest.mark.anyio
@pytest.mark.quick_heartbeats
async def test_application_can_stop_its_agent_by_cancelling_all_asyncio_tasks(url: str, namespace: str) -> None:
    agent = Agent("finding")

    @agent.capability("find")
    async def find() -> list[str]:
        # Watch whole sweeps, because the tasks of the agent's periodic reads are short.
        counters, names = agent.serving.parts.counters, set()
        last = counters.sweeps + 2
        while counters.sweeps < last:
            names.update(task.get_name() for task in asyncio.all_tasks())
            await asyncio.sleep(0)
        return sorted(names)

    before = asyncio.all_tasks()
    async with Mesh.connect(url, namespace=namespace) as mesh:
        mine = asyncio.create_task(asyncio.Event().wait(), name="mine")
        serving = asyncio.create_task(agent.serve(mesh), name="serving")
        # The tasks that wait here belong to the test and to its client.
        names = {task.get_name() for task in before} | {"mine", "serving"}
        assert set(await mesh.call("find", timeout=PATIENCE)) == names
        for task in asyncio.all_tasks() - before:
            task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.wait_for(serving, PATIENCE)
        assert mine.cancelled()
        assert await mesh.agents() == []
    assert asyncio.all_tasks() == before


ABANDONED = """
import asyncio, gc
from streammesh import Agent, Mesh, Run
agent = Agent("abandoned", grace=1)

@agent.workflow("wait")
async def wait(run: Run) -> None:
    await run.signal("go")

async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        while not any(one.state == "ready" for one in await mesh.agents() if agent.serving):
            await asyncio.sleep(0.01)
        await mesh.start("wait")

for _ in range(3):
    asyncio.run(main())
    gc.collect()
"""


#: The loop ends while the agent drains.
DRAINING = ABANDONED.replace(
    '        await mesh.start("wait")\n', "        agent.stop()\n        await asyncio.sleep(0.01)\n"
)


@pytest.mark.parametrize("application", [ABANDONED, DRAINING], ids=["at work", "draining"])
def test_closing_the_mesh_while_its_agent_runs_leaves_no_pending_asyncio_task(
    script: Callable[..., subprocess.Popen[str]], application: str
) -> None:
    """Its mesh is closed under it, and then the loop: nobody but itself could end what is not listed."""
    code, _, err = ended(script(application))
    assert (code, "destroyed" in err) == (0, False), err


UNWILLING = """
import asyncio
from streammesh import Agent, Run
agent = Agent("unwilling", grace=5)

def begin_none(loop, work, **_):
    work.close()
    raise RuntimeError("no more tasks")

@agent.capability("forbid")
async def forbid() -> None:
    asyncio.get_running_loop().set_task_factory(begin_none)

async def double(n: int) -> int:
    return 2 * n

agent.capability("double")(double)
agent.on("double")(lambda message: 2 * message.payload)

@agent.workflow("double")
async def run(run: Run, n: int) -> int:
    return await run.step(double, n)

raise SystemExit(agent.run(URL, namespace=SPACE))
"""


def test_agent_keeps_working_after_a_handler_installs_a_failing_asyncio_task_factory(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    program = script(UNWILLING)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.call("forbid", timeout=PATIENCE)
        assert mesh.call("double", n=1, timeout=PATIENCE) == 2
        assert mesh.start("double", n=2).result(PATIENCE) == 4
        assert mesh.request("double", 3, timeout=PATIENCE) == 6
        program.send_signal(signal.SIGTERM)
        code, _, err = ended(program)
    assert code == 143, err
