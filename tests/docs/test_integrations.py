"""The Sentry and Django recipes do what their pages say. Both libraries keep global state, so each gets a process."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support import markdown_session as markdown

ROOT = Path(__file__).resolve().parents[2]

SENTRY = """
import asyncio, json, logging, threading
import sentry_sdk
from sentry_sdk.integrations import _AUTO_ENABLING_INTEGRATIONS as automatic
from sentry_sdk.transport import Transport

# Sentry imports every installed library that it supports. The recipe's users have only redis-py for certain.
automatic[:] = [name for name in automatic if name.endswith(".RedisIntegration")]

from reporting import reporting
from streammesh import Agent, Mesh, Reject, Retry, Run, TaskContext
from streammesh.testing import working

events = []

class InMemory(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            events.append(event)

sentry_sdk.get_client().transport = InMemory()
logging.getLogger("shop").setLevel(logging.INFO)
agent = Agent("shop")
agent.include(reporting)
both_coroutines, both_threads = asyncio.Barrier(2), threading.Barrier(2)

def sign_in(user):
    sentry_sdk.set_user({"id": user})
    logging.getLogger("shop").info("serving %s", user)

@agent.around
async def retry_when_busy(work):
    try:
        yield
    except BlockingIOError:
        raise Retry(0)

@agent.capability("coroutine", retries=1)
async def coroutine(user: str):
    sign_in(user)
    await both_coroutines.wait()
    raise ValueError(user)

@agent.capability("thread")
def thread(user: str):
    sign_in(user)
    both_threads.wait(20)
    raise ValueError(user)

@agent.capability("slow", timeout=0.3)
def slow(user: str):
    sign_in(user)
    released.wait(20)

@agent.capability("quiet")
async def quiet(ctx: TaskContext):
    raise BlockingIOError if ctx.attempt == 1 else Reject("not an error")

@agent.batch("batch", size=2, wait=20)
async def batch(items: list[dict]):
    raise ValueError("batch")

def declined():
    raise ValueError("declined")

@agent.workflow("order")
async def order(run: Run):
    await run.step(declined)

async def main():
    async with Mesh.connect() as mesh, working(mesh, agent):
        users = {"ada": "coroutine", "bob": "coroutine", "cy": "thread", "di": "thread", "ed": "slow"}
        handles = [await mesh.enqueue(capability, user=user, id=user) for user, capability in users.items()]
        handles += [await mesh.enqueue("batch", id=id) for id in ("item-1", "item-2")]
        handles += [await mesh.enqueue("quiet"), await mesh.start("order", id="order-1")]
        await asyncio.gather(*(handle.result(30) for handle in handles), return_exceptions=True)
        released.set()

released = threading.Event()
asyncio.run(main())
print(json.dumps(events))
"""

DJANGO = """
import asyncio, json
from bookings import agent
from django.db import connection
from django.db.backends.signals import connection_created
from streammesh import Mesh
from streammesh.testing import working

opened = []
connection_created.connect(lambda connection, **_: opened.append(connection), weak=False)

@agent.capability("query")
def query(fail: bool):
    connection.cursor().execute("select 1")
    if fail:
        raise ValueError

async def main():
    async with Mesh.connect() as mesh, working(mesh, agent):
        calls = [mesh.call("query", fail=n % 2 == 1, timeout=30) for n in range(8)]
        await asyncio.gather(*calls, return_exceptions=True)
        print(json.dumps([wrapper.connection is None for wrapper in opened]))

asyncio.run(main())
"""


def run_with_page(page: str, script: str, folder: Path, url: str, namespace: str) -> Any:
    """Save the page's Python files, run ``script`` next to them, and return the JSON that it prints."""
    for block in markdown.blocks((ROOT / "docs" / page).read_text(encoding="utf-8")):
        if block.kind == "python":
            (folder / block.name).write_text(block.text, encoding="utf-8")
    (folder / "scenario.py").write_text(script)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SENTRY_")}
    environment |= {"PYTHONPATH": str(ROOT), "STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace}
    done = subprocess.run([sys.executable, "scenario.py"], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.full
def test_sentry_gets_one_event_per_failure_with_only_the_context_of_the_failed_task_or_run(
    tmp_path: Path, url: str, namespace: str
) -> None:
    events = run_with_page("operations/monitoring.md", SENTRY, tmp_path, url, namespace)
    ids = [event["tags"]["work.id"] for event in events]
    assert sorted(ids) == ["ada", "bob", "cy", "di", "ed", "item-1", "item-2", "order-1"]
    by_id = dict(zip(ids, events, strict=True))
    for user in ("ada", "bob", "cy", "di", "ed"):
        event = by_id[user]
        assert event["user"] == {"id": user}
        crumbs = [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb.get("category") == "shop"]
        assert crumbs == [f"serving {user}"]
        assert event["exception"]["values"][-1]["type"] == ("TimeoutError" if user == "ed" else "ValueError")
    assert by_id["order-1"]["tags"]["work.kind"] == "run"
    assert "user" not in by_id["order-1"]


@pytest.mark.full
def test_idle_django_agent_holds_no_connections(tmp_path: Path, url: str, namespace: str) -> None:
    assert run_with_page("howto/django.md", DJANGO, tmp_path, url, namespace) == [True] * 8
