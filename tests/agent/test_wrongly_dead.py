"""A live agent is not taken for dead after a slow start, and stops losing its work once it has returned."""

import asyncio

import pytest

from streammesh import Agent
from streammesh.agent.liveness.heartbeat import Heartbeat
from streammesh.testing import working
from tests.support.eventually import eventually


async def test_a_slow_start_does_not_count_as_a_blocked_loop(mesh, monkeypatch, caplog):
    agent, beats = Agent("slow"), []
    agent.capability("work")(lambda: None)

    def start(self, start=Heartbeat.start):
        # The loops have not run since they were created, long ago.
        self._tick = lambda: -3600.0
        self._deliver = lambda *reply, deliver=self._deliver: (beats.append(reply), deliver(*reply))
        start(self)

    monkeypatch.setattr(Heartbeat, "start", start)
    async with working(mesh, agent):
        await eventually(lambda: beats)
    assert "stopping heartbeats" not in caplog.text


@pytest.mark.leaves_work
async def test_a_busy_agent_forgets_the_orphans_that_a_later_sweep_does_not_find(mesh):
    agent, started = Agent("busy", slots=1, grace=0), asyncio.Event()

    @agent.capability("work")
    async def work() -> None:
        started.set()
        await asyncio.Event().wait()

    await mesh.enqueue("work")
    async with working(mesh, agent):
        await started.wait()
        claimer = agent.serving.parts.task_claimers[0]
        claimer.take_over(0, [(mesh.keys.tasks("work"), "returned.7")])
        await eventually(lambda: not claimer.shards[0].orphans)
