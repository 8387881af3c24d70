"""No output is lost when a worker process starts or exits, and slow phases are logged."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path

import pytest

from streammesh import sync
from tests.isolation.conftest import ROOT

pytestmark = pytest.mark.full

SCRIPT = """
import atexit, logging, sys, threading, time
from streammesh import Agent, TaskContext
from streammesh.isolation import process_pool
agent, buffer, rows = Agent("script", slots=1, grace={grace}), [], open("rows", "a")
process_pool.SLOW_WORKER_S = 0.5

def hang(): threading.Thread(target=time.sleep, args=(600,), daemon=False).start()

if __name__ != "__main__":
    {imported}
log, own = logging.getLogger("shop.orders"), logging.getLogger(__name__)

@atexit.register
def upload():
    if buffer:
        time.sleep({takes})
        print("uploaded", buffer, flush=True)

@agent.capability("track", isolation={isolation!r}, timeout=1 if {isolation!r} == "thread" else None)
def track():
    buffer.append(1)
    rows.write("row")
    log.info("tracked")
    own.info("by the script")
    {deed}

if __name__ == "__main__":
    logging.getLogger("shop").setLevel("INFO")
    own.setLevel("INFO")
    logging.basicConfig()
    agent.run(sys.argv[1], namespace=sys.argv[2], burst=True)
"""
USUAL = {"grace": 30, "takes": 0, "isolation": "process", "deed": "pass", "imported": "pass"}


def burst(url: str, namespace: str, folder: Path, tasks: int = 1, **given: object) -> str:
    """The output of an agent that does so many tasks, and ends."""
    (folder / "app.py").write_text(SCRIPT.format_map(USUAL | given))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.enqueue_many("track", [{}] * tasks)
    command, where = [sys.executable, "app.py", url, namespace], {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=folder, env=where, capture_output=True, text=True, timeout=60, check=False)
    return f"{done.stdout}{done.stderr}exit code {done.returncode}"


ENDS = {
    "slow": ({"takes": 2.5}, "uploaded [1]"),
    "too-slow": ({"takes": 600, "grace": 0.5}, "atexit function is still running"),
    "thread-of-the-task": ({"deed": "hang()"}, "uploaded [1]"),
    "program": (
        {"deed": "import subprocess; atexit.register(subprocess.Popen('sleep 2; expr 99 + 7000', shell=True).wait)"},
        "7099",
    ),
    "pool": ({"deed": "import multiprocessing; track.pool = multiprocessing.Pool(2)"}, "uploaded [1]"),
    "thread-of-the-module": ({"imported": "hang()"}, "uploaded [1]"),
}


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize(("given", "said"), ENDS.values(), ids=ENDS)
def test_exiting_worker_process_flushes_files_and_runs_atexit_functions_with_a_time_limit(
    url: str, namespace: str, tmp_path: Path, given: dict[str, object], said: str
) -> None:
    assert said in burst(url, namespace, tmp_path, 1, **given)
    assert (tmp_path / "rows").read_text() == "row"


AT_WORK = {
    "thread": "hang()",
    "thread that ends meanwhile": "threading.Timer(2.5, int).start()",
    "thread that ends before": "threading.Timer(0.7, int).start()",
    "timeout": "time.sleep(600)",
    "child": "import multiprocessing as m; m.get_context('fork').Process(target=time.sleep, args=(600,)).start()",
}


@pytest.mark.full
@pytest.mark.parametrize("deed", AT_WORK.values(), ids=AT_WORK)
def test_slow_atexit_function_finishes_even_if_a_handler_left_a_thread_or_process_running(
    url: str, namespace: str, tmp_path: Path, deed: str
) -> None:
    said = burst(url, namespace, tmp_path, isolation="thread", takes=3, deed=deed)
    assert (said.count("uploaded [1]"), said[-11:]) == (1, "exit code 0"), said


@pytest.mark.full
def test_agent_logs_a_hanging_atexit_function_and_still_exits_with_code_0(
    url: str, namespace: str, tmp_path: Path
) -> None:
    said = burst(url, namespace, tmp_path, isolation="thread", takes=600, grace=0.5, deed="hang()")
    assert (said.count("atexit function is still running"), said[-11:]) == (1, "exit code 0"), said


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_worker_exit_flushes_buffered_log_records_and_runs_finalizers(
    url: str, namespace: str, tmp_path: Path, isolation: str
) -> None:
    held = "logging.handlers.MemoryHandler(99, target=logging.FileHandler('audit'))"
    deed = f"import logging.handlers, weakref; log.addHandler({held}); log.info('paid')"
    deed += "; weakref.finalize(log, print, 7000 + 99)"
    assert "7099" in burst(url, namespace, tmp_path, isolation=isolation, deed=deed)
    assert (tmp_path / "audit").read_text() == "paid\n"


@pytest.mark.costly
@pytest.mark.full
def test_files_are_flushed_even_if_each_task_leaves_a_hanging_thread_in_its_worker_process(
    url: str, namespace: str, tmp_path: Path
) -> None:
    assert burst(url, namespace, tmp_path, 8, deed="hang()").endswith("exit code 0")
    assert (tmp_path / "rows").read_text() == "row" * 8


LEFT = {
    "pool": (
        "from concurrent.futures import ThreadPoolExecutor as P; P().submit(lambda: time.sleep(0.3) or print('sent'))",
        "sent",
    ),
    "thread": ("hang()", "left behind the thread"),
    "program": ("import subprocess; subprocess.Popen(['sleep', '600'])", "left behind the program sleep"),
}


@pytest.mark.costly
@pytest.mark.parametrize(("deed", "said"), LEFT.values(), ids=LEFT)
def test_rq_job_process_waits_for_thread_pools_and_logs_leftover_threads_and_subprocesses(
    url: str, namespace: str, tmp_path: Path, deed: str, said: str
) -> None:
    assert said in burst(url, namespace, tmp_path, isolation="rq", deed=deed).replace(deed, "")


@pytest.mark.costly
@pytest.mark.parametrize("isolation", ["process", "rq"])
@pytest.mark.parametrize("kind", ["gzip", "bz2"])
def test_compressed_file_left_open_by_a_handler_is_complete_after_exit(
    url: str, namespace: str, tmp_path: Path, isolation: str, kind: str
) -> None:
    imported = f"import {kind}; packed = {kind}.open('packed', 'at')"
    burst(url, namespace, tmp_path, isolation=isolation, imported=imported, deed="packed.write('row'); hang()")
    assert import_module(kind).decompress((tmp_path / "packed").read_bytes()) == b"row"


@pytest.mark.costly
def test_rq_job_process_does_not_wait_for_a_thread_pool_shut_down_with_wait_false(
    url: str, namespace: str, tmp_path: Path
) -> None:
    job = "lambda: time.sleep(8) or print('SENT'.lower())"
    deed = f"track.pool = futures.ThreadPoolExecutor(); track.pool.submit({job}); track.pool.shutdown(wait=False)"
    said = burst(url, namespace, tmp_path, isolation="rq", imported="from concurrent import futures", deed=deed)
    assert "left behind the thread" in said
    assert "sent" not in said


@pytest.mark.costly
def test_slow_handler_import_is_logged(url: str, namespace: str, tmp_path: Path) -> None:
    assert "has been importing __main__:track" in burst(url, namespace, tmp_path, imported="time.sleep(1)")


@pytest.mark.costly
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_logger_level_applies_in_the_worker_process(url: str, namespace: str, tmp_path: Path, isolation: str) -> None:
    imported = "import logging.config; logging.config.dictConfig({'version': 1})"
    said = burst(url, namespace, tmp_path, isolation=isolation, imported=imported)
    assert "tracked" in said
    assert "by the script" in said


@pytest.mark.costly
def test_null_handler_on_the_root_logger_does_not_hide_worker_logs(url: str, namespace: str, tmp_path: Path) -> None:
    assert "tracked" in burst(url, namespace, tmp_path, imported="logging.root.addHandler(logging.NullHandler())")


@pytest.mark.full
def test_hanging_finalizer_does_not_block_agent_exit(url: str, namespace: str, tmp_path: Path) -> None:
    deed = "buffer.append(type('Hangs', (), {'__del__': lambda _, sleep=time.sleep: sleep(600)})())"
    said = burst(url, namespace, tmp_path, isolation="thread", deed=deed, grace=0.5)
    assert "in <lambda>" in said
    assert said.endswith("exit code 1")


@pytest.mark.parametrize("tasks", [1, 2])
def test_burst_agent_exits_when_threads_hang_in_all_slots(url: str, namespace: str, tmp_path: Path, tasks: int) -> None:
    said = burst(url, namespace, tmp_path, tasks, isolation="thread", deed="time.sleep(600)", grace=0.5)
    assert ("stopped in burst mode with work remaining" in said) == (tasks == 2)
    assert said.endswith(f"exit code {tasks - 1}")


BLOCKS = """
import os, sys
from streammesh import Agent
agent = Agent("script")

@agent.capability("track", isolation=sys.argv[3])
def track():
    os.set_blocking(2, False)
    os._exit(3)

if __name__ == "__main__":
    agent.run(sys.argv[1], namespace=sys.argv[2], burst=True)
    print(os.get_blocking(2))
"""


@pytest.mark.costly
@pytest.mark.parametrize("isolation", ["process", "rq"])
@pytest.mark.parametrize(
    "pair", [os.pipe, lambda: [one.detach() for one in socket.socketpair()]], ids=["pipe", "socket"]
)
def test_agent_stderr_is_restored_to_blocking_mode_after_a_worker_process_dies(
    url: str, namespace: str, tmp_path: Path, isolation: str, pair: Callable[[], Sequence[int]]
) -> None:
    (tmp_path / "app.py").write_text(BLOCKS)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.enqueue("track")
    reading, log = pair()
    with open(reading, "rb"), open(log, "wb"):
        command = [sys.executable, "app.py", url, namespace, isolation]
        assert (
            subprocess.check_output(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}, stderr=log, timeout=60)
            == b"True\n"
        )


BESIDE = """
import os, sys
from streammesh import Agent
agent = Agent("script")

@agent.capability("track", isolation=sys.argv[3])
def track(agent_pid: int = int(os.environ.setdefault("AGENT_PID", str(os.getpid())))):
    os.set_blocking(2, False)
    with open(f"/proc/{agent_pid}/fdinfo/2") as info:
        return not int(info.read().split("flags:")[1].split()[0], 8) & os.O_NONBLOCK

if __name__ == "__main__":
    agent.run(sys.argv[1], namespace=sys.argv[2], burst=True)
"""


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux can reopen a pipe")
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_task_that_makes_its_stderr_non_blocking_does_not_affect_the_agent_stderr(
    url: str, namespace: str, tmp_path: Path, isolation: str
) -> None:
    (tmp_path / "app.py").write_text(BESIDE)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        task = mesh.enqueue("track")
        command = [sys.executable, "app.py", url, namespace, isolation]
        env = {"PYTHONPATH": str(ROOT)}
        subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, timeout=60, check=True)
        assert task.result(timeout=30) is True
