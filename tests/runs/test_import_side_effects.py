"""The standard library is patched when a process first executes a workflow, and not on import."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import _thread, asyncio, gc, logging, socket, sys, threading
from asyncio import Lock, TaskGroup, gather, wait, wait_for

def state():
    owners = (asyncio, asyncio.tasks, logging.Logger, Lock, asyncio.Semaphore, TaskGroup, _thread, threading)
    return [dict(vars(owner)) for owner in owners], wait_for.__code__, list(gc.callbacks), list(hooks)

hooks = []
sys.addaudithook(lambda event, args: event == "sys.addaudithook" and hooks.append(event))
before = state()

import streammesh.sync, streammesh.agent.runs.run_executor
from streammesh import Agent, Mesh, Run
from streammesh.runs.replay import replay

agent = Agent("shop")
log, handled = logging.getLogger("shop"), []

@agent.workflow("order")
async def order(run: Run):
    log.warning("not logged in a replay")
    # These names were bound before the patches were installed.
    assert await wait_for(current_task(), 5) is asyncio.current_task()
    assert type(gather(current_task())).__hash__ is not object.__hash__
    for refused in (socket.socket, threading.Thread().start, lambda: wait([asyncio.Future(), asyncio.Future()])):
        try:
            await refused()
        except (RuntimeError, TypeError) as error:
            assert "workflow" in str(error)
    await run.signal("paid")

async def current_task():
    return asyncio.current_task()

assert state() == before, "importing streammesh and declaring a workflow changed the standard library"

# Another library patches logging in between. Its patch must survive.
logging.Logger.handle = lambda logger, record: handled.append(record.msg)
journal = [{"what": "start", "workflow": "order", "version": 1, "input": {}}]
assert replay(agent.workflows["order"], journal).ended == ""
installed = state()
assert installed != before and len(hooks) == 1
replay(agent.workflows["order"], journal)
assert state() == installed

log.warning("logged outside")
assert handled == ["logged outside"], handled
assert asyncio.run(wait_for(asyncio.sleep(0, "unchanged"), 5)) == "unchanged"
socket.socket().close()
"""


def test_standard_library_is_patched_once_when_a_workflow_first_runs_and_not_on_import() -> None:
    # -I starts a fresh interpreter instead of a fork of this one.
    result = subprocess.run(
        [sys.executable, "-I", "-c", PROGRAM], capture_output=True, text=True, cwd=Path(__file__).parents[2]
    )
    assert result.returncode == 0, result.stderr
