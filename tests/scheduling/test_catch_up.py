"""With missed="all" and overlap="skip", missed occurrences run in turn, and the schedule returns to its times."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime, timedelta

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.scheduling.record import ScheduleRecord
from streammesh.testing.clock import MeshClock
from streammesh.wire.times import scheduled_time
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

HOUR = timedelta(hours=1)


class Hourly:
    """An hourly schedule whose first occurrence is hour 0. The test takes the place of the agents."""

    def __init__(self, mesh: Mesh, clock: MeshClock, start: datetime) -> None:
        self.mesh, self.clock, self.start = mesh, clock, start
        #: The hours of the occurrences that have started.
        self.started: list[int] = []
        self._running: tuple[str, datetime] | None = None

    async def record(self) -> ScheduleRecord:
        return await self.mesh.schedules.named("hourly").record()

    async def outage(self, until: float) -> None:
        await self.clock.jump(self.start + until * HOUR - await self.clock.now())

    async def work(self, until: float, takes: float) -> None:
        """Fire whenever the schedule asks for it, and finish each task after ``takes`` hours."""
        while (now := await self.clock.now()) < self.start + until * HOUR:
            if self._running and now >= self._running[1] + takes * HOUR:
                await self.mesh.task(self._running[0]).cancel()
            wait = await self.mesh.schedules.fire("hourly")
            last = (await self.record()).last
            if last and (not self._running or last != self._running[0]):
                assert not self._running or (await self.mesh.task(self._running[0]).record()).state.final
                self._running = last, now
                self.started.append(((scheduled_time(last) or now) - self.start) // HOUR)
            assert wait is not None
            # A check that is less than a minute late is no outage.
            await self.clock.jump(min(timedelta(seconds=wait + 20), self.start + until * HOUR - now))


@pytest.fixture
async def hourly(mesh: Mesh, mesh_clock: MeshClock) -> AsyncIterator[Hourly]:
    start = (await mesh_clock.now() + HOUR).replace(microsecond=0)
    schedule = await mesh.schedule("hourly", task="job", every=HOUR, start=start, missed="all")
    yield Hourly(mesh, mesh_clock, start)
    await mesh.task((await schedule.record()).last).cancel()
    await schedule.remove()


async def test_occurrences_that_come_due_during_a_catch_up_join_it(hourly: Hourly) -> None:
    await hourly.outage(until=2.5)
    await hourly.work(until=6.5, takes=0.4)
    record = await hourly.record()
    assert (hourly.started, record.skipped, record.missed) == ([*range(7)], 0, 0)
    # An occurrence that starts on time ends the catch-up, so the next overlap is skipped.
    await hourly.work(until=7, takes=0.4)
    await hourly.work(until=9.5, takes=1.5)
    assert hourly.started[7:] == [7, 9]


async def test_slow_job_skips_occurrences_if_there_was_no_outage(hourly: Hourly) -> None:
    await hourly.work(until=6.5, takes=1.5)
    assert hourly.started == [0, 2, 4, 6]


async def test_slow_job_runs_the_missed_occurrences_and_does_not_stay_behind(hourly: Hourly) -> None:
    await hourly.outage(until=1.8)
    await hourly.work(until=12.5, takes=1.5)
    record = await hourly.record()
    assert hourly.started[:2] == [0, 1]
    assert hourly.started[-1] >= 11
    assert (record.fired + record.skipped, record.next_at) == (13, hourly.start + 13 * HOUR)


async def test_outages_during_a_catch_up_lose_no_occurrence(hourly: Hourly) -> None:
    for end in (1.5, 4.5, 7.5):
        await hourly.outage(until=end)
        # The task does not finish, as if its agent had died.
        await hourly.work(until=end + 0.05, takes=100)
    await hourly.work(until=7.9, takes=0)
    assert hourly.started == [*range(8)]


async def test_one_missed_occurrence_waits_for_the_task_from_before_the_outage(hourly: Hourly) -> None:
    await hourly.work(until=0.5, takes=100)
    await hourly.outage(until=1.5)
    await hourly.work(until=1.9, takes=1.6)
    assert hourly.started == [0, 1]


async def test_agents_run_missed_occurrences_in_turn_before_the_schedule_ends(
    mesh: Mesh, mesh_clock: MeshClock, serve: Serve
) -> None:
    agent, hours, start = Agent("reports"), list[int](), (await mesh_clock.now() + HOUR).replace(microsecond=0)

    @agent.workflow("report")
    async def report(run: Run) -> None:
        await run.sleep(2)
        hours.append(((run.scheduled_at or start) - start) // HOUR)

    schedule = await mesh.schedule("s", workflow=report, every=HOUR, start=start, end=start + 2 * HOUR, missed="all")
    await mesh_clock.jump(hours=5)
    await serve(agent)
    await mesh_clock.advance(minutes=10)
    record = await schedule.record()
    assert (hours, record.state, record.skipped) == ([0, 1, 2], "ended", 0)
    await schedule.remove()
