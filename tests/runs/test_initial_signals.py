"""A poll sees the signals from the start or the previous generation. Open runs keep the branch that they took."""

import asyncio
import subprocess

import pytest

from streammesh.testing import assert_replays, run_until_idle
from tests.releases import polling_app
from tests.releases.polling_app import agent
from tests.releases.release_code import release_python, unpack_release

SIGNALS = [("skip", 3), ("stop", 1), ("stop", "invalid"), ("stop", 2), ("skip", 4), ("skip", "invalid")]


@pytest.mark.parametrize("restart", [False, True])
async def test_polls_get_each_initial_signal_also_in_a_retry_and_a_fork(mesh, restart):
    polling_app.outage.append("down")
    run = await mesh.start("import", restart=restart, signals=SIGNALS)
    await run_until_idle(mesh, agent)
    assert_replays(agent, await run.history())
    fork = await run.fork("load.0")
    await run.retry()
    await run_until_idle(mesh, agent)
    for one in (run, fork):
        assert await one.result(0) == [1, 2, 3, 4]
        assert_replays(agent, await one.history())


@pytest.mark.costly
@pytest.mark.full
async def test_an_open_run_of_0_6_keeps_its_branch(mesh, url, tmp_path):
    environment = unpack_release("6e322737", tmp_path / "release")
    command = release_python(polling_app.__file__, url, mesh.namespace)
    old = await mesh.start("import", parks=True, signals=SIGNALS)
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True)
    assert (await old.head()).state == "parked"
    await old.signal("go")
    await run_until_idle(mesh, agent)
    assert await old.result(0) == []
    assert_replays(agent, await old.history())
