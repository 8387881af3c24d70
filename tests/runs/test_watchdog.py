"""The watchdog logs the line at which a workflow blocks the event loop, and ignores waiting workflows."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from redis import Redis

from streammesh import Agent, Mesh, Run
from streammesh.errors import WorkflowRunaway
from streammesh.runs.engine.cpython.event_loop import RunLoop, driving, on_garbage_collection
from streammesh.runs.engine.cpython.thread_interrupt import UNINTERRUPTIBLE
from streammesh.runs.engine.cpython.watchdog import Watchdog
from tests.runs.shapes import Function, Shape
from tests.runs.world import World, execute
from tests.support.eventually import eventually_sync
from tests.support.serving import serving

pytestmark = pytest.mark.anyio


async def test_cpu_bound_workflow_is_logged_once_with_its_line(
    url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("busy")
    said = threading.Event()

    def told(record: logging.LogRecord) -> bool:
        if "is blocking the event loop" in record.getMessage():
            said.set()
        return True

    @agent.workflow("grind")
    async def grind(run: Run) -> int:
        turns = 0
        until = time.monotonic() + 20
        while not said.is_set() and time.monotonic() < until:
            turns += 1
        return 1

    log = logging.getLogger("streammesh.agent")
    log.addFilter(told)
    try:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            serving = asyncio.create_task(agent.serve(mesh))
            run = await mesh.start("grind")
            assert await run.result(30) == 1
            agent.stop()
            await serving
    finally:
        log.removeFilter(told)
    texts = [text for text in caplog.messages if "is blocking the event loop" in text]
    assert len(texts) == 1
    assert run.id in texts[0]
    assert f"[{__file__}:" in texts[0]


async def spins(run: Run) -> None:
    while True:
        pass


async def spins_in_a_callback(run: Run) -> None:
    def spin() -> None:
        while True:
            pass

    asyncio.get_running_loop().call_soon(spin)
    await run.signal("never")


async def spins_at_its_end(run: Run) -> None:
    try:
        await run.signal("never")
    finally:
        while True:
            pass


async def leaves_a_spinner(run: Run) -> str:
    asyncio.ensure_future(spins_at_its_end(run))  # noqa: RUF006
    await asyncio.sleep(0)
    return "ended"


async def makes_much(run: Run) -> None:
    while True:
        rows: list[list[int]] = []
        for number in range(300_000):
            rows.append([number])


async def asks_for_much(run: Run) -> None:
    """None of its code runs while its tasks are begun."""
    while True:
        await asyncio.gather(*map(asyncio.create_task, map(asyncio.sleep, [0] * 50_000)))


@contextlib.contextmanager
def watched() -> Iterator[None]:
    """A watchdog looks at this thread, and ends what does not give way."""
    watchdog = Watchdog(threading.get_ident(), limit=0.0, end=0.05)
    over = threading.Event()

    def watch() -> None:
        while not over.wait(0.01):
            watchdog.look(time.monotonic())

    watching = threading.Thread(target=watch)
    watching.start()
    try:
        yield
    finally:
        over.set()
        watching.join()


@contextlib.contextmanager
def without_hypothesis_gc_callback() -> Iterator[None]:
    """Hypothesis times every garbage collection. Its callback would count as the workflow's innermost line."""
    removed = [callback for callback in gc.callbacks if callback.__module__.startswith("hypothesis")]
    for callback in removed:
        gc.callbacks.remove(callback)
    try:
        yield
    finally:
        gc.callbacks.extend(removed)


# A coroutine that was about to become a task.
@pytest.mark.filterwarnings("ignore:coroutine 'sleep' was never awaited:RuntimeWarning")
@pytest.mark.parametrize("function", [spins, asks_for_much, spins_in_a_callback, leaves_a_spinner])
def test_endless_workflow_code_raises_workflow_runaway_with_its_line(
    function: Function, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The exception may be raised in a callback of a weak reference, where Python reports and drops it: it is raised
    # again, perhaps in the report.
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    began = World(Shape("spins", function)).journal
    with watched(), without_hypothesis_gc_callback():
        with pytest.raises(WorkflowRunaway, match=rf"blocked the event loop.*{re.escape(__file__)}:\d+"):
            execute(function, began)
        # The thread is its own again.
        assert asyncio._get_running_loop() is None
        gc.collect()
        assert sum(range(100_000)) == 4999950000


PROFILED_AFTER_A_RUNAWAY = """
import cProfile
from tests.runs.test_watchdog import Shape, WorkflowRunaway, World, execute, pytest, spins, watched

with watched(), pytest.raises(WorkflowRunaway):
    execute(spins, World(Shape("spins", spins)).journal)
print(cProfile.Profile().runcall(lambda: "profiled"))
"""


@pytest.mark.full
def test_a_profiler_works_after_a_workflow_was_interrupted() -> None:
    # In a child process, because the failure is a loop that no signal handler can end.
    command = [sys.executable, "-c", PROFILED_AFTER_A_RUNAWAY]
    assert subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True, timeout=50) == "profiled\n"


COLLECTED_WHILE_A_STACK_IS_READ = """
import gc, itertools, threading, time
import pdb  # without a debugger, the stack is not read
from streammesh.runtime.debugger import in_debugger

def narrow(depth):
    return narrow(depth - 1) if depth else time.sleep(0)

def wide(depth, a=len, b=len, c=len, d=len, e=len, f=len, g=len):
    return wide(depth - 1) if depth else time.sleep(0)

def work():
    for descend in itertools.cycle([narrow, wide]):
        descend(30)

worker = threading.Thread(target=work, daemon=True)
worker.start()
gc.callbacks.append(lambda *_: time.sleep(0.001))
gc.set_threshold(10)
for _ in range(300):
    time.sleep(0.001)
    assert not in_debugger(worker.ident)
assert gc.isenabled()
"""


@pytest.mark.full
def test_the_stack_of_a_running_thread_is_read_safely_although_collections_release_the_gil() -> None:
    # In a child process, because the failure corrupts the memory of Python 3.11.
    subprocess.run([sys.executable, "-c", COLLECTED_WHILE_A_STACK_IS_READ], check=True, timeout=50)


@pytest.mark.full
def test_the_collector_callback_runs_only_uninterruptible_code() -> None:
    called = set()
    gc.collect()
    asyncio._set_running_loop(RunLoop("r", print))
    sys.setprofile(lambda frame, event, _: event == "call" and called.add(frame.f_code))
    try:
        on_garbage_collection("start", {})
        on_garbage_collection("stop", {})
    finally:
        sys.setprofile(None)
        asyncio._set_running_loop(None)
    assert {on_garbage_collection.__code__} <= called <= UNINTERRUPTIBLE


@pytest.mark.full
def test_interrupting_a_workflow_during_garbage_collection_leaves_asyncio_usable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The collector takes most of its time, and calls ours: an exception that arrives there reaches nobody."""
    journal = World(Shape("makes", makes_much)).journal
    unseen: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", unseen.append)
    # Garbage from earlier tests can release the GIL in a finalizer. An interrupt sent then is dropped by design.
    gc.collect()
    with watched():
        for _ in range(10):
            with pytest.raises(WorkflowRunaway, match="blocked the event loop"):
                execute(makes_much, journal)
            gc.collect()
            assert asyncio._get_running_loop() is None
            assert asyncio.run(asyncio.sleep(0, "others go on")) == "others go on"
    assert not [one for one in unseen if "on_garbage_collection" in str(one.object)]


def test_watchdog_ignores_code_outside_workflows() -> None:
    watchdog = Watchdog(threading.get_ident(), limit=0.0)
    assert watchdog.look(time.monotonic()) is None


def test_process_suspension_does_not_count_as_blocking(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[str] = []
    loop = SimpleNamespace(run="r1", drives=1, waits_at=str, interrupt=lambda _, reason: ended.append(reason))
    monkeypatch.setitem(driving, threading.get_ident(), loop)
    watchdog = Watchdog(threading.get_ident())
    watchdog.look(1_000.0)
    watchdog.look(1_000.5)
    # A suspended machine.
    watchdog.look(1_060.0)
    assert ended == []
    for half in range(62):
        watchdog.look(1_060.5 + half / 2)
    assert ended
    assert ended[0].startswith("the workflow blocked the event loop for 30 s")


@pytest.mark.realtime
async def test_source_line_of_an_async_step_that_blocks_the_event_loop_is_stored_in_the_run_record(
    mesh: Mesh, url: str
) -> None:
    """Where its agent is lost then, no other one tries it."""
    agent = Agent("blocked", lease=0.2)

    async def blocks(key: str) -> Any:
        with Redis.from_url(url, decode_responses=True) as client:
            return eventually_sync(lambda: client.hget(key, "wedged_at"))

    @agent.workflow("fetch")
    async def fetch(run: Run) -> Any:
        return await run.step(blocks, mesh.keys.run(run.id))

    async with serving(mesh, agent):
        assert re.fullmatch(r".*\.py:\d+", await (await mesh.start("fetch")).result(30))
