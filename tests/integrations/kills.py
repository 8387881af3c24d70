"""Kills the agent of several runs three times, and checks that no journaled call is repeated."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from streammesh import Mesh
from tests.support.eventually import eventually

TURNS = 12
CALLS_PER_RUN = 4 * TURNS + 1  # a model call and three tools in each turn, then the answer


def record(line: str) -> None:
    """Log a call in the agent's process, as '<run ID> <step path without its section>'.

    The agent kills itself at ``CALL_LIMIT`` calls. If the test killed it, a fast agent could finish first.
    """
    with open(os.environ["CALL_LOG"], "a+") as log:
        log.write(f"{line}\n")
        log.seek(0)
        if 0 < int(os.environ["CALL_LIMIT"]) <= len(log.readlines()):
            os.kill(os.getpid(), signal.SIGKILL)


async def results_despite_kills(mesh: Mesh, app: str, log: Path, runs: int = 10) -> list[Any]:
    """Run the workflow ``count`` of ``app``, which passes each call to `record`."""
    handles = [await mesh.start("count", id=f"run-{n}") for n in range(runs)]
    command = [sys.executable, "-m", "streammesh", "-u", mesh.url, "-N", mesh.namespace, "agent", "--app", app]
    log.touch()

    def calls() -> list[str]:
        return log.read_text().splitlines()

    async def journaled() -> set[str]:
        return {
            f"{handle.id} {record['path'].partition(':')[2]}"
            for handle in handles
            for record in await handle.history()
            if record["what"] == "step" and record["name"] != "trace"
        }

    checkpoints = []
    for life in range(1, 5):
        limit = life * runs * CALLS_PER_RUN // 5 if life < 4 else 0
        environment = os.environ | {"CALL_LOG": str(log), "CALL_LIMIT": str(limit)}
        with subprocess.Popen(command, cwd=Path(__file__).parents[2], env=environment) as agent:
            try:
                if limit:
                    assert await eventually(agent.poll, 120, f"{limit} calls were made") == -signal.SIGKILL
                else:
                    results = await mesh.results(handles, timeout=120)
            finally:
                agent.kill()
        checkpoints.append((len(calls()), await journaled()))
    assert 0 < len(checkpoints[0][1]) <= len(checkpoints[2][1]) < len(checkpoints[3][1])
    assert checkpoints[3][1] == set(calls())
    for made, done in checkpoints:
        assert not done & set(calls()[made:])
    return results
