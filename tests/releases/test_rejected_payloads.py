"""Releases 0.4 and 0.5 raised InvalidPayload for payloads that are valid now. Runs that caught the error continue."""

import asyncio
import subprocess
import sys

import numpy as np
import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidPayload
from streammesh.testing import assert_replays, run_until_idle
from tests.releases.release_code import release_python, unpack_release
from tests.releases.sample_values import Request

#: For each run: how many errors it keeps from 0.4.
ERRORS = {"signal": 1, "timer": 1, "reported": 1, "child": 1, "key": 1, "raised": 0, "gathered": 0, "resumed": 0}
agent = Agent("events")
agent.capability("record")(lambda event: "recorded")


@agent.workflow("record")
async def record(run: Run, event) -> str:
    return "recorded"


@agent.workflow("outer")
async def outer(run: Run) -> list:
    def send():
        if run.id == "key":
            return run.call("record", event=1, key=2**100)
        return (run.child if run.id == "child" else run.call)("record", event=Request(user="u", ip="192.0.2.1"))

    errors = 0
    if run.id == "resumed":
        await run.signal("first")
    try:
        await (asyncio.gather(send(), run.call("record", event=1)) if run.id == "gathered" else send())
    except InvalidPayload as error:
        if not ERRORS[run.id]:
            raise
        errors += 1
        if run.id == "reported":
            await run.call("record", event=str(error))
    await (run.sleep(3600) if run.id == "timer" else run.signal("go"))
    return [errors, await send()]


@agent.workflow("vectors")
async def vectors(run: Run) -> str:
    try:
        first = await run.call("record", event=np.zeros(2))
    except InvalidPayload:
        first = "rejected"
    await run.signal("go")
    return first


async def start(url, namespace, workflow="outer"):
    async with Mesh.connect(url, namespace=namespace) as mesh:
        if workflow == "vectors":
            await mesh.start(workflow, id="old")
            await run_until_idle(mesh, agent)
            return
        for id in ERRORS:
            await mesh.start("outer", id=id)
        await run_until_idle(mesh, agent, timers=False)
        await mesh.run("resumed").signal("first")
        await run_until_idle(mesh, agent, timers=False)


@pytest.mark.costly
@pytest.mark.full
async def test_open_runs_keep_a_caught_error_and_failed_runs_can_be_retried(mesh, tmp_path):
    command = release_python(__file__, mesh.url, mesh.namespace)
    subprocess.run(command, env=unpack_release("2e11b89d", tmp_path / "release"), check=True, timeout=200)
    for id, errors in ERRORS.items():
        assert_replays(outer, await mesh.run(id).history(), id=id, prefixes=False)
        assert errors or await mesh.run(id).retry() == "ok"
        await mesh.run(id).signal("go")
    await run_until_idle(mesh, agent, replay_every_step=True)
    for id, errors in ERRORS.items():
        assert await mesh.run(id).result(0) == [errors, "recorded"], id
        assert_replays(outer, await mesh.run(id).history(), id=id, prefixes=False)


@pytest.mark.costly
@pytest.mark.full
async def test_an_open_run_keeps_the_error_for_a_numpy_payload(mesh, tmp_path):
    command = release_python(__file__, mesh.url, mesh.namespace, "vectors")
    subprocess.run(command, env=unpack_release("c2447581", tmp_path / "release"), check=True, timeout=200)
    runs = [mesh.run("old"), await mesh.start(vectors)]
    for run in runs:
        await run.signal("go")
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert [await run.result(0) for run in runs] == ["rejected", "recorded"]


if __name__ == "__main__":
    asyncio.run(start(*sys.argv[1:]))
