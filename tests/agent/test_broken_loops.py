"""An agent stops with the cause if a background loop cannot run, but not because of Redis or a bad record."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from streammesh import Agent, Mesh
from streammesh.agent import loop_restarts
from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.timing import MaintenanceWakeup
from streammesh.agent.liveness import heartbeat
from streammesh.agent.tasks.task_handover import TaskHandover
from streammesh.errors import Forbidden, MeshError, ServerFull, StoreUnavailable
from streammesh.scheduling.timers import Timers
from tests.support.eventually import eventually
from tests.support.serving import serving

pytestmark = pytest.mark.quick_heartbeats


class ForeignCancellation(BaseException):
    """The CancelledError of a second copy of asyncio."""


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Agent:
    for module in (loop_restarts, heartbeat):
        monkeypatch.setattr(module, "MAX_FAULTS", 2)
    agent = Agent("shop")
    agent.capability("one")(lambda: 1)
    return agent


@pytest.mark.parametrize(
    ("owner", "method", "error", "loop"),
    [
        (MaintenanceWakeup, "wait", ForeignCancellation, "maintenance"),
        (MaintenanceWakeup, "wait", TypeError, "maintenance"),
        (Timers, "fire", RuntimeError, "maintenance"),
        (Timers, "fire", asyncio.CancelledError, "maintenance"),
        (Claimer, "loop", asyncio.CancelledError, "claim"),
        (TaskHandover, "loop", ImportError, "handover"),
        (heartbeat.Heartbeat, "_beat", RuntimeError, "heartbeat"),
        (heartbeat.Heartbeat, "_wait", ValueError, "heartbeat"),
    ],
)
async def test_agent_leaves_and_raises_the_cause(mesh: Mesh, shop: Agent, monkeypatch, owner, method, error, loop):
    closed = asyncio.Event()

    @shop.lifespan
    async def database() -> AsyncIterator[None]:
        yield
        closed.set()

    await mesh.enqueue("one", delay=0.001)
    mock = Mock if owner is heartbeat.Heartbeat else AsyncMock
    monkeypatch.setattr(owner, method, mock(side_effect=error("broken")))
    with pytest.raises(MeshError, match=f"its {loop} loop cannot run: {error.__name__}") as caught:
        async with asyncio.timeout(30):
            await shop.serve(mesh)
    assert isinstance(caught.value.__cause__, error)
    assert closed.is_set()
    assert not await mesh.agents()


@pytest.mark.parametrize(
    "error",
    [
        StoreUnavailable("down"),
        ServerFull("full"),
        Forbidden("refused"),
        MeshError("WRONGTYPE"),
        TypeError("bad record"),
        RecursionError("deep record"),
        ExceptionGroup("topic", [ValueError("bad record")]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_errors_of_redis_and_its_records_are_retried(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    monkeypatch.setattr(loop_restarts, "asyncio", Mock(sleep=AsyncMock()))
    fault = RuntimeError("now and then")
    loop = AsyncMock(side_effect=[*[error] * 20, *[fault, error] * 20, None])
    await loop_restarts.run_supervised("shop.1", "claim", loop)
    assert loop.await_count == 61


async def test_a_bad_timer_stops_no_agent(mesh: Mesh, shop: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    task = await mesh.enqueue("one", delay=0.001)
    async with serving(mesh, shop):
        with monkeypatch.context() as patch:
            patch.setattr(Timers, "fire", fire := AsyncMock(side_effect=ValueError("bad record")))
            await eventually(lambda: fire.await_count > 3)
        assert await task.result(30) == 1


async def test_a_loop_restarts_after_one_stray_cancellation(mesh: Mesh, shop: Agent, monkeypatch) -> None:
    wait, errors = MaintenanceWakeup.wait, [asyncio.CancelledError()]

    async def fail_once(self: MaintenanceWakeup) -> None:
        if errors:
            raise errors.pop()
        await wait(self)

    monkeypatch.setattr(MaintenanceWakeup, "wait", fail_once)
    async with serving(mesh, shop):
        await eventually(lambda: not errors)
        assert await (await mesh.enqueue("one", delay=0.05)).result(30) == 1


TWO_COPIES = """
import asyncio, sys
for name in [name for name in sys.modules if name.partition(".")[0] in ("asyncio", "_asyncio")]:
    del sys.modules[name]
from streammesh import Agent
agent = Agent("shop")
agent.capability("one")(lambda: 1)
agent.run(sys.argv[1], namespace=sys.argv[2], burst=True)
"""


@pytest.mark.full
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="not applicable: each copy of asyncio has its own C state")
def test_agent_does_not_start_if_asyncio_was_imported_twice(url: str, namespace: str) -> None:
    command = [sys.executable, "-c", TWO_COPIES, url, namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert "DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE=0" in done.stderr.splitlines()[-1]
