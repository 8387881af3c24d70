"""Module-level clients, caches and log queues keep working across tasks in a warm worker process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh.errors import TaskDead
from tests.isolation.conftest import AtWork, at_work
from tests.support.eventually import eventually_sync

SCRIPT = """
import asyncio, contextlib, logging.handlers, os, queue, sys
from streammesh import Agent
agent = Agent("script", slots=1)
STACK, KEPT = contextlib.AsyncExitStack(), {}

def note(word): print(word, file=open("notes", "a"), flush=True)

@contextlib.asynccontextmanager
async def client():
    state = {"open": True}
    try: yield state
    finally: state["open"] = False

@agent.capability("client", isolation="process")
async def uses_a_client():
    KEPT["client"] = KEPT.get("client") or await STACK.enter_async_context(client())
    return [os.getpid(), KEPT["client"]["open"]]

@agent.capability("cached", isolation="process")
async def cached(value):
    if "value" not in KEPT:
        KEPT["value"] = value
        asyncio.get_running_loop().call_later(0.01, KEPT.pop, "value")
    return [os.getpid(), KEPT["value"]]

@agent.capability("timer", isolation="process")
async def timer(deed):
    loop = asyncio.get_running_loop()
    end = {"exit": sys.exit, "stop": lambda: loop.stop(), "die": lambda: os._exit(3)}[deed]
    def fire(): end() if os.path.exists("next") else loop.call_later(0.5, fire)
    loop.call_later(0.5, fire)

@agent.capability("next", isolation="process")
async def next_one():
    open("next", "w").close()
    await asyncio.sleep(0.6)
    return "done"

@agent.capability("next-in-time", isolation="process", timeout=3, retries=0)
async def in_time():
    await asyncio.sleep(2)
    if not os.path.exists("next"):
        open("next", "w").close()
        os._exit(3)
    return "done"

@agent.capability("browses", isolation="process")
def browses():
    if "loop" not in KEPT: asyncio._set_running_loop(KEPT.setdefault("loop", asyncio.new_event_loop()))
    return [os.getpid(), asyncio.get_running_loop() is KEPT["loop"]]

@agent.capability("runs-a-loop", isolation="process")
def runs_a_loop(): return asyncio.run(asyncio.sleep(0, "done"))

@agent.capability("crashes", isolation="process", retries=0)
def crashes():
    note("begun")
    os._exit(3)

async def rows():
    try: yield 1
    finally:
        await asyncio.to_thread(int)
        note("closed")

@agent.capability("drops", isolation="process", retries=0)
async def drops(how):
    found = rows()
    async for _ in found:
        if how == "raise": raise ValueError("no")
        break
    if how == "cycle":
        cycle = [found]
        cycle.append(cycle)

@agent.workflow("asks")
async def asks(run):
    try: await run.call("drops", how="raise")
    except Exception as error: return error.detail

RECORDS = queue.SimpleQueue()
logging.getLogger().addHandler(logging.handlers.QueueHandler(RECORDS))
logging.getLogger("apart").addHandler(logging.handlers.QueueHandler(RECORDS))
logging.getLogger("apart").propagate = False

def logs(name): logging.getLogger(name).error("said by %s", name)
agent.capability("logs-process", isolation="process")(logs)
agent.capability("logs-rq", isolation="rq")(logs)

if __name__ == "__main__":
    logging.handlers.QueueListener(RECORDS, logging.StreamHandler()).start()
    agent.run()
"""


@pytest.fixture
def agent(url: str, tmp_path: Path) -> Iterator[AtWork]:
    (tmp_path / "app.py").write_text(SCRIPT)
    with at_work(url, tmp_path, "app.py") as agent:
        yield agent


def test_module_level_client_and_cache_keep_working_across_tasks_in_one_worker_process(agent: AtWork) -> None:
    process, is_open = agent.mesh.call("client", timeout=30)
    assert is_open
    assert agent.mesh.call("client", timeout=30) == [process, True]
    assert agent.mesh.call("cached", value=1, timeout=30) == [process, 1]
    eventually_sync(lambda: agent.mesh.call("cached", value=2, timeout=30) == [process, 2])


@pytest.mark.parametrize("deed", ["exit", "stop", "die"])
def test_leftover_timer_does_not_fail_the_next_task(agent: AtWork, deed: str) -> None:
    agent.mesh.call("timer", deed=deed, timeout=30)
    assert agent.mesh.call("next", timeout=30) == "done"
    assert ("is restarting" in agent.log) == (deed == "die")


def test_task_timeout_is_reset_when_a_timer_left_by_an_earlier_task_forces_a_restart(agent: AtWork) -> None:
    agent.mesh.call("timer", deed="stop", timeout=30)
    assert agent.mesh.call("next-in-time", timeout=30) == "done"
    assert "is restarting" in agent.log


def test_sync_handler_keeps_its_running_event_loop_across_tasks_in_one_worker_process(agent: AtWork) -> None:
    first = agent.mesh.call("browses", timeout=30)
    assert agent.mesh.call("runs-a-loop", timeout=30) == "done"
    assert agent.mesh.call("client", timeout=30)[1]
    assert agent.mesh.call("browses", timeout=30) == first


def test_sync_handler_that_crashes_is_not_rerun_even_if_an_earlier_task_left_a_timer(
    agent: AtWork, tmp_path: Path
) -> None:
    agent.mesh.call("timer", deed="exit", timeout=30)
    with pytest.raises(TaskDead):
        agent.mesh.call("crashes", timeout=30)
    assert (tmp_path / "notes").read_text() == "begun\n"


def test_unreferenced_generator_is_closed_when_its_task_ends(agent: AtWork, tmp_path: Path) -> None:
    for count, how in enumerate(("break", "cycle"), 1):
        agent.mesh.call("drops", how=how, timeout=30)
        assert (tmp_path / "notes").read_text().count("closed") == count
    with pytest.raises(TaskDead):
        agent.mesh.call("drops", how="raise", timeout=30)
    assert (tmp_path / "notes").read_text().count("closed") == 3
    assert "left behind" not in agent.log


@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_queued_log_records_from_a_worker_reach_the_agent_log_once(agent: AtWork, isolation: str) -> None:
    for name in ("shop", "apart"):
        agent.mesh.call(f"logs-{isolation}", name=name, timeout=30)
        agent.says(f"said by {name}")
        assert agent.log.count(f"said by {name}") == 1


def test_step_error_traceback_shows_the_handler_line_in_the_worker(agent: AtWork) -> None:
    detail = agent.mesh.start("asks").result(30)
    assert 'raise ValueError("no")' in detail
    assert "process_pool.py" not in detail
