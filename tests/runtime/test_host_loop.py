"""An application that serves an agent on its own event loop survives exits in handlers, and can always exit."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.runtime.handler_threads import NEEDS_DAEMONS
from tests.conftest import ended

pytestmark = pytest.mark.full

SCRIPT = """
import anyio, asyncio, sys, time, uvloop
from streammesh import Agent, Mesh
from streammesh.errors import TaskDead
agent, file = Agent("a", grace=0.2), open(sys.argv[1], "w")
file.write("kept")
hanging = []

async def leave(): {leave}

def hang(action=lambda: time.sleep(600)):
    hanging.append(1)
    while True: action()

async def swallow(kind):
    hanging.append(1)
    while True:
        try: await asyncio.sleep(600)
        except kind: pass

async def in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(leave())

@agent.capability("it", timeout={timeout})
{handler}

async def main():
    async with Mesh.connect({url!r}, namespace={namespace!r}) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        while True:
            try:
                await mesh.call("it", timeout=20)
            except TaskDead as error:
                print(error)
            # On a busy machine, the timeout can cancel a call before its thread starts. That abandons nothing.
            if len(hanging) >= {hangs}: break
        agent.stop()
        await serving

{runner}.run(main())
sys.exit(7)
"""
EXITS = {
    "gather": "asyncio.gather(leave())",
    "wait_for": "asyncio.wait_for(leave(), 5)",
    "task": "asyncio.create_task(leave())",
    "group": "in_a_group()",
}
AS_ON_3_15 = "\nfrom streammesh.runtime import handler_threads; handler_threads.NEEDS_DAEMONS = True"
HANGS = {
    "def": "def it(): hang()",
    "prints": "def it(): hang(lambda: print(end='.', flush=True))",
    "to_thread": "async def it(): await asyncio.to_thread(hang)",
    "anyio": "async def it(): await anyio.to_thread.run_sync(hang)",
    "swallows": "async def it(): await swallow(asyncio.CancelledError)",
    "swallows all": "async def it(): await swallow(BaseException)",
    "its task swallows": "async def it(): asyncio.create_task(swallow(BaseException)); await asyncio.sleep(600)",
}
HANGS |= {f"{way} in a daemon": HANGS[way] + AS_ON_3_15 for way in ("prints", "to_thread")}
Script = Callable[..., subprocess.Popen[str]]


def run(script: Script, url: str, namespace: str, hangs: int = 0, **parts: str) -> tuple[int, str, str]:
    """Run SCRIPT, which calls the handler until ``hangs`` calls hang. Only a handler that hangs has a timeout."""
    code = SCRIPT.format(url=url, namespace=namespace, hangs=hangs, timeout=0.3 if hangs else None, **parts)
    # An interpreter of its own: a fork of a prepared one ends in another way.
    # With a buffer for its output: Python aborts at its end where a thread holds the lock of that.
    start = "import os, sys\nos.environ.pop('PYTHONUNBUFFERED', None)\n"
    start += f"os.execv(sys.executable, [sys.executable, '-c', {code!r}, __file__ + '.out'])"
    return ended(script(start))


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("error", ["SystemExit(2)", "KeyboardInterrupt(2)"])
@pytest.mark.parametrize("way", EXITS)
def test_system_exit_in_an_asyncio_task_of_a_handler_fails_only_that_handler(
    script: Script, url: str, namespace: str, runner: str, error: str, way: str
) -> None:
    handler = f"async def it(): await {EXITS[way]}"
    code, out, err = run(script, url, namespace, leave=f"raise {error}", handler=handler, runner=runner)
    assert code == 7, err
    assert error.replace("(2)", ": 2") in out


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("way", HANGS)
def test_abandoned_handler_does_not_block_application_exit(
    script: Script, url: str, namespace: str, runner: str, way: str, tmp_path: Path
) -> None:
    if way == "anyio" and NEEDS_DAEMONS:
        pytest.skip("not applicable: anyio's threads are not daemons")
    code, out, err = run(script, url, namespace, hangs=1, leave="pass", handler=HANGS[way], runner=runner)
    assert code == 7, err
    assert "took longer than" in out
    assert "still running at exit and abandoned" in err
    assert (tmp_path / "program0.py.out").read_text() == "kept"


def test_call_in_a_daemon_thread_finishes_before_the_exit_unless_it_is_cancelled(script, url, namespace) -> None:
    handler = """async def it():
    def late():
        while agent.serving: time.sleep(0.01)
        time.sleep(0.3)
        print("sent")
    asyncio.get_running_loop().run_in_executor(None, late)"""
    found = run(script, url, namespace, leave="pass", handler=handler + AS_ON_3_15, runner="asyncio")
    assert found == (7, "sent\n", "")


def test_leftover_asyncio_task_cleans_up_when_the_loop_closes(script: Script, url: str, namespace: str) -> None:
    leave = "\n    try: await asyncio.sleep(600)\n    finally: await asyncio.sleep(0.1); print('flushed')"
    handler = "async def it(): it.kept = asyncio.create_task(leave())"
    code, out, err = run(script, url, namespace, leave=leave, handler=handler, runner="asyncio")
    assert (code, out, err) == (7, "flushed\n", "")


def test_sys_exit_in_an_os_signal_handler_exits_the_process_while_a_task_handler_is_running(
    script: Script, url: str, namespace: str
) -> None:
    leave = "import signal; signal.signal(15, lambda *_: sys.exit(3)); signal.raise_signal(15)"
    handler = f"async def it(): await {EXITS['gather']}"
    code, _, err = run(script, url, namespace, leave=leave, handler=handler, runner="asyncio")
    assert code == 3, err


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
def test_terminating_a_forked_child_does_not_signal_the_application(
    script: Script, url: str, namespace: str, runner: str
) -> None:
    handler = """async def it():
    import multiprocessing
    asyncio.get_running_loop().add_signal_handler(15, print, "a signal")
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(5,), daemon=True)
    child.start(); child.terminate(); child.join(3)
    print(child.exitcode)
    """
    code, out, err = run(script, url, namespace, leave="pass", handler=handler, runner=runner)
    assert (code, out.split()[0]) == (7, "-15"), err
    assert "a signal" not in out


SIGNALLED = """
import asyncio, signal, sys, uvloop
from streammesh import Agent, Mesh, Run
agent = Agent("a", grace=0.2)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))

async def work(here=True):
    if here and not work.__dict__:
        work.signalled = True
        signal.raise_signal(signal.SIGTERM)
    return "done"

@agent.capability("it", retries=0)
async def it(): return await work()

@agent.workflow("flow")
async def flow(run: Run, where: str):
    await work(where == "workflow")
    return await run.step(work)

async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        await agent.serve(mesh, burst={burst})

{runner}.run(main())
print(signal.getsignal(signal.SIGTERM))
"""


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("where", ["handler", "workflow", "step"])
async def test_sys_exit_in_an_os_signal_handler_exits_without_failing_the_current_task_or_run(
    script: Script, mesh: Mesh, runner: str, where: str
) -> None:
    work = await (mesh.enqueue("it") if where == "handler" else mesh.start("flow", where=where))
    code, _, err = ended(script(SIGNALLED.format(runner=runner, burst=False)))
    assert code == 3, err
    again = SIGNALLED.format(runner=runner, burst=True).replace("if here and", "if False and")
    code, out, err = ended(script(again))
    assert (code, out.split()[:2]) == (0, ["<function", "<lambda>"]), err
    assert await work.result(timeout=0) == "done"


BACKGROUND = """
import asyncio, atexit, threading, time
from streammesh import Agent, Mesh
agent, begun = Agent("a", slots=2), threading.Event()

@agent.capability("it")
def it():
    begun.set()
    time.sleep(0.05)

async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        {wait}
        await agent.serve(mesh)

thread = threading.Thread(target=lambda: asyncio.run(main()), daemon={daemon})
thread.start()
atexit.register(thread.join, 10)
{end}
"""


@pytest.mark.parametrize("daemon", [True, False])
async def test_an_agent_in_a_thread_drains_when_the_main_thread_ends(script: Script, mesh: Mesh, daemon: bool) -> None:
    tasks = [await mesh.enqueue("it") for _ in range(100)]
    code, _, err = ended(script(BACKGROUND.format(daemon=daemon, wait="", end="begun.wait()")))
    assert code == 0, err
    assert {(await task.record()).state for task in tasks} == {"succeeded", "queued"}
    assert "the main thread has ended" in err
    assert await mesh.registry.agents() == []


async def test_agent_cannot_start_after_the_main_thread_ends(script: Script, mesh: Mesh) -> None:
    task = await mesh.enqueue("it")
    wait = "begun.set(); threading.main_thread().join()"
    _, _, err = ended(script(BACKGROUND.format(daemon=False, wait=wait, end="begun.wait()")))
    assert "cannot start threads, because the main thread has ended" in err
    assert (await task.record()).state == "queued"


def test_abandoned_to_thread_calls_are_counted_in_the_log(script: Script, url: str, namespace: str) -> None:
    handler = "async def it(): await asyncio.gather(*(asyncio.to_thread(hang) for _ in range(4)))"
    code, _, err = run(script, url, namespace, hangs=4, leave="pass", handler=handler, runner="asyncio")
    assert code == 7, err
    assert "4 cancelled asyncio.to_thread calls" in err


def test_second_signal_interrupts_a_handler_that_blocks_the_loop(script: Script, url: str, namespace: str) -> None:
    leave = "\n    for n in (1, 2): signal.raise_signal(15); print('after', n, flush=True)"
    handler = "async def it(): await leave()\nimport signal\nsignal.signal(15, lambda *_: sys.exit(3))"
    code, out, err = run(script, url, namespace, leave=leave, handler=handler, runner="asyncio")
    assert (code, "after 1" in out, "after 2" in out) == (3, True, False), err
