"""An agent exits if C code holds the GIL for too long, but not if it was suspended or its threads are busy."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.runtime.forced_exit import GIL_WATCHDOG_SIGNAL
from tests.support.eventually import eventually, eventually_sync

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(GIL_WATCHDOG_SIGNAL is None, reason="not applicable: this platform has no CPU-time timers"),
]

#: One core more or less must not make the limit longer.
BEGIN = """
import hashlib, os, re, signal, sys, threading, time
from streammesh.runtime import forced_exit
os.cpu_count = lambda: 1
stop = forced_exit.watch_gil(0.2)
os.write(1, b"begun\\n")
"""
HOLD = """
def hold():
    re.match(r"(a+)+$", "a" * 60 + "b")
"""


def begin(code: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", BEGIN + HOLD + code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    # A buffered read could take later lines too, and `communicate` does not look in the buffer.
    assert os.read(process.stdout.fileno(), 6) == b"begun\n"
    return process


def test_holding_the_gil_kills_the_process_with_a_traceback() -> None:
    assert GIL_WATCHDOG_SIGNAL is not None
    process = begin("hold()")
    _, said = process.communicate(timeout=30)
    assert process.returncode == -GIL_WATCHDOG_SIGNAL
    assert " in hold" in said
    assert "Current thread" in said


def test_suspended_process_is_not_killed_when_it_resumes() -> None:
    process = begin(
        "sys.stdin = None; time.sleep(4); stop(); print(signal.getitimer(signal.ITIMER_VIRTUAL), flush=True)"
    )
    process.send_signal(signal.SIGSTOP)
    until = time.monotonic() + 3
    eventually_sync(lambda: time.monotonic() > until)
    process.send_signal(signal.SIGCONT)
    out, said = process.communicate(timeout=30)
    assert (process.returncode, out, said) == (0, "(0.0, 0.0)\n", "")


def test_busy_code_that_releases_the_gil_is_not_killed() -> None:
    process = begin(
        "end = time.monotonic() + 3\nwhile time.monotonic() < end: sum(range(1000)); hashlib.sha256(bytes(1 << 20))\n"
    )
    _, said = process.communicate(timeout=30)
    assert (process.returncode, said) == (0, "")


def test_child_process_does_not_inherit_the_watchdog_timer() -> None:
    process = begin(
        "child = os.fork()\n"
        "if not child: os._exit(signal.getitimer(signal.ITIMER_VIRTUAL)[0] != 0)\n"
        "sys.exit(os.waitpid(child, 0)[1])\n"
    )
    process.communicate(timeout=30)
    assert process.returncode == 0


def test_watchdog_stays_off_if_the_application_already_uses_its_os_signal() -> None:
    code = (
        "stop()\n"
        "signal.signal(forced_exit.GIL_WATCHDOG_SIGNAL, signal.SIG_IGN)\n"
        "forced_exit.watch_gil(5)()\n"
        "print(signal.getitimer(signal.ITIMER_VIRTUAL), "
        "signal.getsignal(forced_exit.GIL_WATCHDOG_SIGNAL) is signal.SIG_IGN, flush=True)\n"
    )
    out, said = begin(code).communicate(timeout=30)
    assert (out, said) == ("(0.0, 0.0) True\n", "")


STILL = """
import asyncio, logging, threading
from streammesh.runtime import forced_exit
logging.basicConfig()
loop = asyncio.new_event_loop()
stop = forced_exit.watch_loop(loop, 0.5, pause=0.05)
async def main():
    await asyncio.sleep(1.0)
    print("moved", flush=True)
    {}
loop.run_until_complete(main())
stop()
"""


@pytest.mark.parametrize(
    ("then", "code"),
    [
        ("pass", 0),
        ("threading.Event().wait()", 70),
        ("asyncio._set_running_loop(None); await loop.create_future()", 70),
    ],
)
def test_blocked_event_loop_exits_the_process_with_a_message(then: str, code: int) -> None:
    done = subprocess.run([sys.executable, "-c", STILL.format(then)], capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stdout) == (code, "moved\n")
    assert ("has been blocked for" in done.stderr) == bool(code)


APP = """
import re
from streammesh import Agent, Run
from streammesh.runtime import forced_exit
forced_exit.gil_timeout = lambda lease: lease / 2
agent = Agent("held", lease=1.0)
def hold():
    re.match(r"(a+)+$", "a" * 60 + "b")
@agent.workflow("bad")
async def bad(run: Run):
    await run.step(hold)
if __name__ == "__main__":
    raise SystemExit(agent.run())
"""


@pytest.mark.anyio
@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_run_becomes_stuck_after_its_gil_holding_step_kills_the_agent_six_times(
    url: str, namespace: str, tmp_path: Path, kind: str
) -> None:
    """Whatever watches over the agent starts it again, each time."""
    assert GIL_WATCHDOG_SIGNAL is not None
    (tmp_path / "app.py").write_text(APP.replace("def hold", f"{kind} hold"))
    codes: list[int] = []
    with (tmp_path / "said").open("w+") as said:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            run = await mesh.start("bad")
            while len(codes) < 7:
                process = subprocess.Popen(
                    [sys.executable, str(tmp_path / "app.py")],
                    stdin=subprocess.DEVNULL,
                    stdout=said,
                    stderr=said,
                    env=os.environ
                    | {"STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace, "PYTHONPATH": os.getcwd()},
                )

                async def over(process: subprocess.Popen[bytes] = process) -> bool:
                    return process.poll() is not None or (await run.head()).state == "stuck"

                try:
                    await eventually(over, timeout=120)
                    if process.poll() is None:
                        process.terminate()
                finally:
                    if process.poll() is None and (await run.head()).state != "stuck":
                        process.kill()
                    codes.append(process.wait())
            head = await run.head()
    assert codes == [-GIL_WATCHDOG_SIGNAL] * 6 + [143], (tmp_path / "said").read_text()
    assert "6 times" in head.fields["error"]
    assert "Current thread" in (tmp_path / "said").read_text()
