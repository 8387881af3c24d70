"""Handlers in worker processes can use process pools, subprocesses and C extensions that print."""

from __future__ import annotations

import json
import sys
import time
from contextlib import suppress
from datetime import date
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path

import pytest

from streammesh.errors import TaskDead
from streammesh.isolation.process_pool import unpacked
from streammesh.isolation.worker_process import error_head
from tests.isolation.conftest import at_work
from tests.support.eventually import eventually_sync

SCRIPT = """
import asyncio, atexit, concurrent.futures, ctypes, dataclasses, multiprocessing, subprocess, sys, time
from streammesh import Agent
agent = Agent("script", grace=2.0)
POOL = concurrent.futures.ProcessPoolExecutor(1)

@dataclasses.dataclass
class Row: n: int

def square(n): return n * n

@agent.capability("pool", isolation=ISOLATION)
def pool(): return POOL.submit(square, 3).result()

@agent.capability("child", isolation=ISOLATION)
def child():
    # As those of joblib.
    one = type("Child", (multiprocessing.get_context("fork").Process,), {"kill": None})(target=time.sleep, args=(60,))
    one.start()

@agent.capability("late", isolation=ISOLATION)
def late():
    time.sleep(2)
    open("late", "w").close()

@agent.capability("secretive", isolation=ISOLATION, timeout=1)
def secretive(seconds):
    program = subprocess.Popen(["/bin/sleep", "60"], env={}, start_new_session=True)
    print(program.pid, file=open("pid", "w"), flush=True)
    time.sleep(seconds)

@agent.capability("orphan", isolation=ISOLATION, timeout=1)
def orphan():
    # In a group of its own, without the worker's environment; and its shell ends.
    subprocess.run(["/bin/sh", "-c", "/bin/sleep 60 & echo $! > pid"], env={}, process_group=0)
    time.sleep(60)

@agent.capability("awaits", isolation=ISOLATION)
async def awaits(): pass

@agent.capability("runs", isolation=ISOLATION)
def runs(): asyncio.get_event_loop().run_until_complete(awaits())

@agent.capability("queue", isolation=ISOLATION)
def queue():
    global unread
    unread = multiprocessing.Queue()
    unread.put("x" * 1_000_000)

@agent.capability("home", isolation=ISOLATION)
def home():
    sys.modules[__name__].SET = 1
    return SET and {square.__module__, Row.__module__, Row.__eq__.__module__}

@agent.capability("goodbyes", isolation=ISOLATION, timeout=1)
def goodbyes():
    for _ in range(3):
        atexit.register(time.sleep, 0.5)

@agent.capability("prints", isolation=ISOLATION)
def prints(): ctypes.CDLL(None).printf(b"a line of C\\nand half of one")

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_isolated_handler_can_use_multiprocessing_and_its_c_stdout_reaches_the_agent_log(
    url: str, tmp_path: Path, isolation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        assert agent.mesh.call("pool", timeout=30) == 9
        agent.mesh.call("child", timeout=30)
        agent.mesh.call("queue", timeout=30)
        # By this name cloudpickle, and so joblib, knows that it has to send the code of the function.
        assert agent.mesh.call("home", timeout=30) == ["__main__"]
        # The end of a process is not the time of its task.
        agent.mesh.call("goodbyes", timeout=30)
        for name in ("awaits", "runs") if sys.version_info < (3, 14) else ():
            agent.mesh.call(name, timeout=30)
        agent.mesh.call("prints", timeout=30)
        assert "a line of C\nand half of one" in agent.log


@pytest.mark.full
@pytest.mark.realtime
def test_task_cancelled_before_rq_forks_its_job_process_does_not_complete(url: str, tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = 'rq'{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        for _ in range(5):
            # A worker is idle when the next task comes.
            agent.mesh.call("home", timeout=30)
            task, until = agent.mesh.enqueue("late"), time.monotonic() + 30
            # No pause between the looks: the way to the work-horse takes a few milliseconds.
            while task.record().state == "queued":
                assert time.monotonic() < until, agent.log
            task.cancel()
        # With one worker for each core, these begin when the others have ended.
        agent.mesh.results([agent.mesh.enqueue("goodbyes") for _ in range(4)], timeout=60)
        assert not (tmp_path / "late").exists()


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs Linux's /proc")
@pytest.mark.parametrize("seconds", [0, 60])
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_detached_subprocess_of_a_handler_is_killed_on_timeout_or_agent_shutdown(
    url: str, tmp_path: Path, isolation: str, seconds: int
) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        with suppress(TaskDead):
            agent.mesh.call("secretive", seconds=seconds, timeout=30)
        if not seconds:
            agent.process.terminate()
        program = Path("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")
        eventually_sync(lambda: not program.exists() or not program.read_bytes(), timeout=30)


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs Linux's /proc")
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_timeout_kills_an_orphaned_subprocess(url: str, tmp_path: Path, isolation: str) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        with pytest.raises(TaskDead, match="took longer"):
            agent.mesh.call("orphan", timeout=30)
        program = Path("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")
        eventually_sync(lambda: not program.exists() or not program.read_bytes(), timeout=30)


REGIONS = """
from streammesh import Agent
agents = {region: Agent(region) for region in ("eu", "us")}
for region, agent in agents.items():
    @agent.capability("export", isolation="process")
    def export(bucket=region): return bucket

if __name__ == "__main__":
    agents["eu"].run()
"""


def test_worker_process_runs_the_right_handler_if_two_agents_declare_the_same_capability(
    url: str, tmp_path: Path
) -> None:
    (tmp_path / "library.py").write_text(REGIONS)
    with at_work(url, tmp_path, "library.py") as agent:
        assert agent.mesh.call("export", timeout=30) == "eu"


def test_exception_from_a_worker_process_keeps_its_cause_and_simple_attribute_types() -> None:
    error = RuntimeError("declined")
    error.__cause__ = ConnectionResetError(104, "by the peer")
    given = {"status": HTTPStatus.GONE, "amount": Decimal("1.5"), "day": date(2027, 1, 1), "pair": (1, 2)}
    vars(error).update(given)
    with pytest.raises(RuntimeError) as raised:
        unpacked(json.loads(json.dumps(error_head(error))), b"")
    assert [repr(getattr(raised.value, name)) for name in given] == [*map(repr, given.values())]
    assert isinstance(raised.value.__cause__, ConnectionResetError)
    assert raised.value.__cause__.errno == 104


REWRAPS = """
import io, os, sys
from streammesh import Agent
agent = Agent("script")

class Tee:
    def __init__(self, to): self.write, self.flush = to.write, to.flush

def wrap(): sys.stdout = {way}
{module}

@agent.capability("prints", isolation="process")
def prints():
    {handler}
    print("it is printed")
    return os.getpid()

if __name__ == "__main__": agent.run()
"""


@pytest.mark.parametrize(
    "way", ["io.TextIOWrapper(sys.stdout.buffer)", "io.TextIOWrapper(sys.stdout.detach())", "Tee(sys.stdout)"]
)
@pytest.mark.parametrize("place", ["module", "handler"])
def test_rewrapping_stdout_does_not_lose_the_task_result(url: str, tmp_path: Path, way: str, place: str) -> None:
    (tmp_path / "wraps.py").write_text(REWRAPS.format(way=way, **{"module": "", "handler": "", place: "wrap()"}))
    with at_work(url, tmp_path, "wraps.py") as agent:
        processes = {agent.mesh.call("prints", timeout=30) for _ in range(2)}
        assert agent.log.count("it is printed") == 2
        assert len(processes) == (1 if place == "module" or "Tee" in way else 2)


@pytest.mark.parametrize(("call", "log"), [("basicConfig(filename='own.log')", "own.log"), ("info('x')", "agent.log")])
def test_cli_keeps_the_logging_configuration_of_the_app(url: str, tmp_path: Path, call: str, log: str) -> None:
    (tmp_path / "logs.py").write_text(
        f"import logging, streammesh\nlogging.{call}\n"
        "agent = streammesh.Agent('a')\nagent.capability('it')(lambda: None)"
    )
    with at_work(url, tmp_path, "-m", "streammesh", "agent", "--app", "logs:agent"):
        eventually_sync(lambda: "ready capabilities=it" in (tmp_path / log).read_text())
