"""Log records identify their agent, task, run and attempt."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextvars import ContextVar
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run, Work
from streammesh.errors import RunFailed
from tests.support.library import reaches
from tests.support.run_ids import made
from tests.support.serving import Serve

APP = """
import logging
from streammesh import Agent, Run

agent, log = Agent("shop"), logging.getLogger("shop")

@agent.capability("pack", isolation="process")
def pack() -> None:
    log.warning("packing")

@agent.capability("charge", retries=0)
def charge() -> None:
    log.warning("two\\nlines", extra={"cents": 5})
    raise ValueError("no card")

@agent.workflow("order")
async def order(run: Run) -> None:
    log.warning("ordering")
    await run.call("pack")
    await run.call("charge")
"""


async def test_workflow_sees_context_variables_set_by_middleware_and_the_replaying_flag(
    mesh: Mesh, serve: Serve
) -> None:
    agent, activation, seen = Agent("shop"), ContextVar("activation", default=0), []

    @agent.around
    async def bind(work: Work) -> AsyncIterator[None]:
        activation.set(work.attempt)
        yield

    @agent.workflow("order")
    async def order(run: Run) -> None:
        seen.append(("before", activation.get(), run.replaying))
        await run.signal("paid")
        seen.append(("after", activation.get(), run.replaying))

    await serve(agent)
    run = await mesh.start("order", id="o")
    await reaches(run, "parked")
    await run.signal("paid")
    await run.result(30)
    assert seen == [("before", 1, False), ("before", 2, True), ("after", 2, False)]


async def test_library_log_records_have_context_fields(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")

    @agent.capability("charge", retries=0)
    async def charge() -> None:
        raise ValueError("no card")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.call("charge")

    await serve(agent)
    with pytest.raises(RunFailed):
        await (await mesh.start("order", id="o")).result(30)
    dead = next(vars(record) for record in caplog.records if record.levelno == logging.ERROR)
    assert (dead["agent"], dead["run"], dead["step"], dead["attempt"]) == ("shop.1", "o", "charge.0", 1)
    assert dead["task"] == await made(mesh, "o", "charge.0")


@pytest.mark.full
async def test_json_logs_from_handlers_workflows_and_worker_processes_have_context_fields(
    mesh: Mesh, url: str, namespace: str, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    await mesh.start("order", id="o")
    command = [sys.executable, "-m", "streammesh", "-N", namespace, "agent", "-a", "shop", "--burst"]
    environment = os.environ | {"STREAMMESH_REDIS_URL": url}
    done = subprocess.run(
        [*command, "--log-format", "json"], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120
    )
    lines = {line["message"]: line for line in map(json.loads, done.stderr.splitlines())}
    assert lines["ordering"].items() >= {"agent": "shop.1", "run": "o", "workflow": "order", "logger": "shop"}.items()
    assert lines["two\nlines"].items() >= {"run": "o", "capability": "charge", "attempt": 1, "cents": 5}.items()
    assert lines["packing"]["task"] == await made(mesh, "o", "pack.0")
    assert any("ValueError: no card" in line.get("exception", "") for line in lines.values())
