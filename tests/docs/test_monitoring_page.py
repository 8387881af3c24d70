"""The structlog and OpenTelemetry setups in docs/operations/monitoring.md work with a real agent."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.test_pages import ROOT, Page, save

pytestmark = pytest.mark.full

ORDERS = """
import asyncio
import logging
from collections.abc import AsyncIterator

import log_setup
import structlog
from streammesh import Agent, Mesh, Run, Work

logging.getLogger("streammesh").setLevel(logging.WARNING)
log = structlog.get_logger()
agent = Agent("orders")

@agent.around
async def bind_region(work: Work) -> AsyncIterator[None]:
    with structlog.contextvars.bound_contextvars(region="eu"):
        yield

@agent.workflow("ship")
async def ship(run: Run) -> None:
    log.info("waiting", tenant=run.headers["tenant"])
    await run.signal("paid")
    log.info("shipping")

async def main() -> None:
    async with Mesh.connect("memory://") as mesh:
        order = await mesh.start("ship", id="order-7", headers={"tenant": "acme"})
        await agent.serve(mesh, burst=True)
        await order.signal("paid")
        await agent.serve(mesh, burst=True)     # replays the run

asyncio.run(main())
"""

MAILER = """
import asyncio

import tracing_setup
from opentelemetry import trace
from streammesh import Agent, Mesh

agent = Agent("mailer")

@agent.capability("send-email")
def send_email(address: str) -> None:
    with trace.get_tracer("mailer").start_as_current_span("render"):
        pass

async def main() -> None:
    async with Mesh.connect("memory://", tracing=True) as mesh:
        await mesh.enqueue("send-email", address="ada@example.com")
        await agent.serve(mesh, burst=True)

if __name__ == "__main__":
    asyncio.run(main())
"""


def run_beside_examples(script: str, folder: Path) -> subprocess.CompletedProcess[str]:
    save(Page(ROOT / "docs" / "operations" / "monitoring.md").blocks, folder)
    (folder / "scenario.py").write_text(script)
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, "scenario.py"], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


def test_structlog_prints_each_workflow_line_once_with_its_fields(tmp_path: Path) -> None:
    lines = run_beside_examples(ORDERS, tmp_path).stderr.splitlines()
    shared = {"level": "info", "region": "eu", "run": "order-7"}
    assert [json.loads(line) for line in lines] == [
        shared | {"agent": "orders.1", "attempt": 1, "event": "waiting", "tenant": "acme"},
        shared | {"agent": "orders.2", "attempt": 2, "event": "shipping"},
    ]


def test_tracing_exports_the_spans_of_the_client_and_the_handler(tmp_path: Path) -> None:
    printed = run_beside_examples(MAILER, tmp_path).stdout
    assert re.findall(r'"name": "(.+)"', printed) == ["send send-email", "render", "process send-email"]
