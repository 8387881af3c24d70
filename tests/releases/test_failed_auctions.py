"""An auction's failure raises the same error after an upgrade or a rollback, although its record differs."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import StepFailed
from streammesh.testing import run_until_idle
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release

#: For each way in which the task fails: a part of the error's reason.
REASONS = {"crash": "KeyError", "reject": "no funds", "result": "JSON"}
agent = Agent("bank", gossip=False)


@agent.capability("debit", retries=0)
async def debit(way: str):
    if way == "result":
        # The task dies without a traceback.
        return object()
    raise KeyError("iban") if way == "crash" else Reject("no funds")


@agent.workflow("pay")
async def pay(run: Run) -> list:
    try:
        await run.auction("debit", way=run.id, bidders=[], fallback="queue", window=0.01)
    except StepFailed as error:
        seen = [error.reason, type(error).__name__, error.error_type, error.attempts, error.detail]
    before = await run.step(lambda: seen)
    await run.signal("go")
    return [before, seen]


async def work(url, namespace):
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await run_until_idle(mesh, agent, timeout=60)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("releases", [("6e322737", None), (None, PREVIOUS_RELEASE)], ids=["from 0.6", "rollback"])
async def test_an_open_run_keeps_the_error_of_its_auction(mesh, url, tmp_path, releases):
    command = release_python(__file__, url, mesh.namespace)
    first, second = (commit and unpack_release(commit, tmp_path / "release") for commit in releases)
    runs = [await mesh.start("pay", id=way) for way in REASONS]
    await asyncio.to_thread(subprocess.run, command, env=first, check=True, timeout=200)
    for run in runs:
        assert (await run.head()).state == "parked"
        await run.signal("go")
    await asyncio.to_thread(subprocess.run, command, env=second, check=True, timeout=200)
    for run in runs:
        before, after = await run.result(0)
        assert after == before
        assert REASONS[run.id] in after[0]


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
