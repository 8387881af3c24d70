"""A regular expression without end holds up its agent no more than a loop in Python does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.runs.engine.cpython.gil_release import TICK
from tests.support.eventually import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.skipif(TICK is None, reason="no timers of a process's own time")]

TURNS = """
import os, re, signal, sys, threading, time, types
from streammesh.runs.engine.cpython.gil_release import TICK, begin, give_turns
from streammesh.runs.engine.cpython.thread_interrupt import driving
def others():
    for _ in range(3): time.sleep(0.01)
    print("had their turns", flush=True)
    os._exit(0)
{}
"""
APP = """
import re
from streammesh import Agent, Run
agent = Agent("patient", lease=2.0)
@agent.workflow("bad")
async def bad(run: Run) -> bool:
    return bool(re.match(r"(a+)+$", "a" * 60 + "b"))
@agent.workflow("good")
async def good(run: Run) -> str:
    return "done"
if __name__ == "__main__":
    raise SystemExit(agent.run())
"""


def said(code: str) -> str:
    done = subprocess.run([sys.executable, "-c", TURNS.format(code)], capture_output=True, text=True, timeout=30)
    assert done.stderr == ""
    return done.stdout


def test_others_have_turns_while_an_expression_matches() -> None:
    drive = "give_turns(0.1); me = threading.get_ident(); driving[me] = types.SimpleNamespace(drives=1); begin(me)"
    start = "threading.Thread(target=others).start()"
    assert said(f"{drive}; {start}; re.match(r'(a+)+$', 'a' * 60 + 'b')") == "had their turns\n"


def test_it_ends_without_a_trace_and_leaves_the_signal_to_the_application() -> None:
    after = "print(signal.getitimer(signal.ITIMER_PROF), signal.getsignal(TICK))"
    assert said(f"give_turns(0.1)(); {after}") == f"(0.0, 0.0) {signal.SIG_DFL}\n"
    assert said(f"signal.signal(TICK, signal.SIG_IGN); give_turns(0.1)(); {after}") == f"(0.0, 0.0) {signal.SIG_IGN}\n"


@pytest.mark.full
async def test_a_bad_expression_ends_its_run_and_not_its_agent(url: str, namespace: str, tmp_path: Path) -> None:
    app = tmp_path / "app.py"
    app.write_text(APP)
    env = os.environ | {"STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace, "PYTHONPATH": os.getcwd()}
    with subprocess.Popen([sys.executable, str(app)], env=env) as agent:
        try:
            async with Mesh.connect(url, namespace=namespace) as mesh:
                run = await mesh.start("bad")

                async def stuck() -> bool:
                    return str((await run.head()).state) == "stuck"

                await eventually(stuck, timeout=40)
                head = await run.head()
                assert "without giving way" in head.fields["error"]
                assert f"[{app}:7]" in head.fields["error"]
                assert (head.fields["attempt"], head.fields.get("deaths")) == ("1", None)
                assert await (await mesh.start("good")).result(20) == "done"
        finally:
            agent.terminate()
        assert agent.wait(20) == 143
