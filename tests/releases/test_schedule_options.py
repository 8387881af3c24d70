"""Release 0.7 fires and declares a schedule that has a priority and a deadline, and ignores both."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh
from streammesh.testing import run_until_idle
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release


def declaring(**options):
    agent = Agent("jobs")
    agent.every(hours=1, **options)(agent.capability("job")(lambda: "done"))
    return agent


async def on_0_7(url, namespace):
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.schedule("plain", task="job", cron="@yearly")
        await run_until_idle(mesh, declaring(jitter=1))
        await (await mesh.schedule("job")).run_now()


@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_0_7_ignores_the_options_and_keeps_them(mesh, mesh_clock, tmp_path):
    agent = declaring(priority="high", deadline=86400)
    await run_until_idle(mesh, agent)
    schedule = await mesh.schedule("job")
    urgent = await schedule.run_now()
    late = await mesh.schedule("late", task="job", every=3600, priority="low", deadline=1)
    await mesh_clock.jump(minutes=61)
    environment = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    command = release_python(__file__, mesh.url, mesh.namespace)
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True, timeout=120)

    record = await schedule.record()
    assert (record.fields["jitter"], record.priority, record.deadline) == ("1", "high", 86400)
    assert await mesh.task(urgent).result(0) == "done"
    for id in (record.last, (await late.record()).last):
        assert not (await mesh.task(id).record()).fields.keys() & {"priority", "deadline"}
    assert (await mesh.schedule("plain", task="job", cron="@yearly")).verdict == "unchanged"
    await run_until_idle(mesh, declaring())
    assert await mesh.task(record.last).result(0) == "done"
    assert (await schedule.record()).deadline is None


if __name__ == "__main__":
    asyncio.run(on_0_7(*sys.argv[1:]))
