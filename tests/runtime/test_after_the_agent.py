"""After `agent.run()` returns, a script keeps its threads, children and exit code, whatever handlers left."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import pytest

from streammesh import sync
from tests.conftest import ended

SCRIPT = """
import concurrent.futures, multiprocessing, sys, threading, time
from streammesh import Agent
from streammesh.runtime import forced_exit
forced_exit.EXIT_WAIT_S, agent = 0.05, Agent("a")

def own():
    time.sleep(0.8)
    print("finished", flush=True)

pool = concurrent.futures.ThreadPoolExecutor(1)

def hang(): threading.Thread(target=time.sleep, args=(600,), daemon=False).start()

def tick(): threading.Timer(0.02, tick).start()

@agent.capability("leave")
def leave():
    pool.submit(int).result()
    {leaves}

{before}
agent.run({url!r}, namespace={namespace!r}, burst=True)
{after}
"""
LEAVES = {"nothing": "pass", "a thread": "threading.Thread(target=time.sleep, args=(600,)).start()", "timers": "tick()"}
ENDS = {
    "a thread before": ("threading.Thread(target=own).start()", "", 0),
    "a child before": ("multiprocessing.get_context('fork').Process(target=own).start()", "", 0),
    "a thread after": ("", "threading.Thread(target=own).start(); sys.exit(7)", 7),
    "the pool of a handler": ("", "pool.submit(own)", 0),
    "the processes of a handler": (
        "pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context('fork'))",
        "pool.submit(own)",
        0,
    ),
    "a thread in those processes": (
        "pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context('fork'), initializer=hang)",
        "pool.submit(own)",
        0,
    ),
    "a pool after": ("", "concurrent.futures.ThreadPoolExecutor().submit(own); raise SystemExit('3 failed')", 1),
}


@pytest.mark.full
@pytest.mark.parametrize("leaves", LEAVES)
@pytest.mark.parametrize("end", ENDS)
def test_script_exits_normally_after_the_agent_stops(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, leaves: str, end: str
) -> None:
    before, after, wanted = ENDS[end]
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.enqueue("leave")
    code = SCRIPT.format(leaves=LEAVES[leaves], before=before, after=after, url=url, namespace=namespace)
    # An interpreter of its own: a fork of a prepared one ends in another way.
    found, out, err = ended(script(f"import os, sys\nos.execv(sys.executable, [sys.executable, '-c', {code!r}])"))
    assert (found, out) == (wanted, "finished\n"), err


LATE_POOL = """
import multiprocessing, os, signal, threading, time
from concurrent.futures import ProcessPoolExecutor
from streammesh import Agent
agent, kept = Agent("a", grace=0.1), []
returned, submitted = threading.Event(), threading.Event()

def own():
    # Outlasts EXIT_WAIT_S, after which an abandoned pool is ended. A slow machine cannot make this fail.
    time.sleep(1.5)
    print("finished", flush=True)

def submit(*call):
    kept.append(ProcessPoolExecutor(1, multiprocessing.get_context("fork")))
    kept[-1].submit(*call)

@agent.capability("leave")
def leave():
    kept.append(threading.current_thread())
    os.kill(os.getpid(), signal.SIGTERM)
    returned.wait()
    submit(time.sleep, 600)
    submitted.set()
    {then}

code = agent.run({url!r}, namespace={namespace!r})
returned.set()
{wait}
submit(own)
kept[-1].shutdown(wait=False)
raise SystemExit(code)
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("then", "wait"), [("pass", "kept[0].join()"), ("time.sleep(600)", "submitted.wait()")], ids=["returns", "blocks"]
)
def test_process_pool_that_an_abandoned_handler_starts_late_does_not_block_exit(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, then: str, wait: str
) -> None:
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.enqueue("leave")
    code = LATE_POOL.format(then=then, wait=wait, url=url, namespace=namespace)
    found, out, err = ended(script(f"import os, sys\nos.execv(sys.executable, [sys.executable, '-c', {code!r}])"))
    assert (found, out) == (143, "finished\n"), err


WATCHES = """
import asyncio, os, signal
from streammesh import Agent
agent, newcomer = Agent("watches", grace=0.5), Agent("newcomer")
for one in (agent, newcomer): one.capability("nothing")(lambda: None)

@agent.on_join
async def joined(member):
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        try: await asyncio.sleep(0.1)
        except BaseException: pass

@agent.lifespan
async def other(mesh):
    async def later():
        while not agent.serving: await asyncio.sleep(0.01)
        await newcomer.serve(mesh, burst=True)
    task = asyncio.create_task(later())
    yield
    await task

raise SystemExit(agent.run({url!r}, namespace={namespace!r}))
"""


def test_watcher_that_ignores_cancellation_does_not_block_exit(url: str, namespace: str) -> None:
    code = WATCHES.format(url=url, namespace=namespace)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 143, done.stderr
