"""If a fork's executor is killed around its first commits, open commands are still reissued exactly once."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Mesh
from tests.runs.crash_workflow import make_agent
from tests.support.eventually import eventually
from tests.support.library import whats
from tests.support.run_ids import made

pytestmark = pytest.mark.anyio
ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("commit", [1, 2])
@pytest.mark.full
async def test_fork_enqueues_its_pending_task_once_even_if_its_agent_is_killed(
    url: str, namespace: str, when: str, commit: int
) -> None:
    words = [sys.executable, "-m", "tests.runs.crash_workflow", url, namespace]
    async with Mesh.connect(url, namespace=namespace) as mesh:
        agent = make_agent(url, namespace)
        serving = asyncio.create_task(agent.serve(mesh))
        run = await mesh.start("wide", id="r")
        await eventually(lambda: _parked_after_doubling(run))
        agent.stop()
        await serving
        fork = await run.fork("double.1", id="f")
        victim = await asyncio.create_subprocess_exec(*words, when, str(commit), cwd=ROOT, stderr=subprocess.DEVNULL)
        heir: asyncio.subprocess.Process | None = None
        try:
            assert await asyncio.wait_for(victim.wait(), 30) == -9
            heir = await asyncio.create_subprocess_exec(*words, "never", "0", cwd=ROOT, stderr=subprocess.DEVNULL)
            await eventually(lambda: _parked_after_doubling(fork))
            journal = await fork.history()
            assert [record["paths"] for record in journal if record["what"] == "reissued"] == [["0:nobody.0"]]
            assert (await fork.head()).open == {"0:nobody.0": f"task {await made(mesh, 'f', '0:nobody.0')}"}
            streams = [mesh.keys.tasks("nobody", "normal", shard) for shard in range(mesh.keys.shards)]
            assert sum(await mesh.store.commands([("XLEN", stream) for stream in streams])) == 2
            for one in (run, fork):
                await one.skip("0:nobody.0", one.id)
                assert await one.result(30) == [2, 4, one.id]
        finally:
            for process in (victim, heir):
                if process is not None and process.returncode is None:
                    process.kill()
                    await process.wait()


async def _parked_after_doubling(run):
    # The run may also park during each of its two calls.
    return (await whats(run)).count("done") == 2 and (await run.head()).state == "parked"
