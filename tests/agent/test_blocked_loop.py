"""A thread or process call that returns in time does not time out, even if other code blocks the event loop."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh
from streammesh.testing import working
from tests.support.eventually import eventually, eventually_sync

TIMEOUT = 1.0


def quick(folder: str) -> str:
    Path(folder, "begun").touch()
    eventually_sync(Path(folder, "held").exists)
    return "done"


@pytest.mark.parametrize("way", ["thread", "process", "batch", "can_handle"])
async def test_blocked_event_loop_causes_no_timeout_for_a_handler_that_finished_in_time(
    url: str, namespace: str, tmp_path: Path, way: Any
) -> None:
    agent = Agent("shop", lease=20)

    def batch(payloads: list[dict[str, str]]) -> list[str]:
        return [quick(**payloads[0])]

    if way == "batch":
        agent.batch("quick", size=1, timeout=TIMEOUT)(batch)
    elif way == "can_handle":
        agent.capability("quick", timeout=TIMEOUT)(lambda folder: "done")
        agent.can_handle("quick")(lambda payload, load: bool(quick(**payload)))
    else:
        agent.capability("quick", timeout=TIMEOUT, isolation=way)(quick)
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        task = await mesh.enqueue("quick", folder=str(tmp_path))
        await eventually((tmp_path / "begun").exists, timeout=30)
        # During a round trip the agent reads what a process has sent before: that it has begun.
        await task.record()
        (tmp_path / "held").touch()
        time.sleep(TIMEOUT + 0.2)
        assert await task.result(30) == "done"
