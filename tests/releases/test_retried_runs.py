"""An agent of an earlier release never executes a retried run."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from tests.releases.release_code import release_python, unpack_release
from tests.support.library import reaches
from tests.support.serving import Serve

OLD = """
import sys
from streammesh import Agent

agent = Agent("old")

@agent.capability("read", retries=0)
async def read(n: int) -> str:
    if n == 1:
        raise ValueError("rate limited")
    return f"old {n}"

@agent.workflow("digest")
async def digest(run):
    return [await run.call("read", n=n) for n in range(3)]

agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.mark.full
async def test_an_old_agent_leaves_a_retried_run_to_a_new_one(
    mesh: Mesh, serve: Serve, url: str, namespace: str, tmp_path: Path
) -> None:
    agent = Agent("new")

    @agent.capability("read")
    async def read(n: int) -> str:
        return f"new {n}"

    @agent.workflow("digest")
    async def digest(run: Run) -> list[str]:
        return [await run.call("read", n=n) for n in range(3)]

    run = await mesh.start("digest")
    environment = unpack_release("53baeb4f", tmp_path / "release")
    with subprocess.Popen(release_python("-c", OLD, url, namespace), env=environment, cwd=tmp_path) as old:
        try:
            await reaches(run, "failed")
            assert await run.retry() == "ok"
            await reaches(run, "stuck")
        finally:
            old.kill()
    assert "needs a newer agent" in (await run.head()).fields["error"]
    assert (await run.history())[-1]["what"] == "retry"
    await serve(agent)
    await run.resume()
    assert await run.result(30) == ["old 0", "new 1", "new 2"]
