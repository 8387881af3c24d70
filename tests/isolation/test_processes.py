"""The lifecycle of worker processes: signals, agent exit, subprocesses, scripts and reuse."""

from __future__ import annotations

import functools
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from textwrap import dedent

import pytest
import tenacity

from streammesh import Agent, Mesh
from streammesh.errors import ConfigError, TaskCancelled, TaskDead
from streammesh.testing.until_idle import run_until_idle
from tests.isolation.conftest import AtWork, at_work
from tests.isolation.slow_handlers import (
    Busy,
    counts_loops,
    done_the_second_time,
    fails_until_three,
    leaves_an_end,
    unsettles,
    where,
)
from tests.support.eventually import eventually_sync
from tests.support.servers import Server
from tests.support.serving import seen_ready, serving


@pytest.fixture(scope="module")
def slow(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AtWork]:
    """The agent of `slow`, for the tests that leave it alone."""
    with served(server.url, tmp_path_factory.mktemp("slow")) as agent:
        yield agent


def served(url: str, folder: Path) -> AbstractContextManager[AtWork]:
    return at_work(url, folder, "-m", "streammesh", "agent", "--app", "tests.isolation.slow_handlers:app")


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def pids_in(path: Path) -> list[int]:
    eventually_sync(path.exists, timeout=30)
    return [int(word) for word in path.read_text().split()]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.full
def test_signal_to_the_process_group_drains_the_agent(url: str, tmp_path: Path, number: int) -> None:
    with served(url, tmp_path) as agent:
        task = agent.mesh.enqueue("slow", path=str(tmp_path / "pids"), until=str(tmp_path / "go"))
        pids = pids_in(tmp_path / "pids")
        os.killpg(agent.process.pid, number)
        # As systemd does: to each process of the service by itself.
        os.kill(pids[-1], number)
        agent.says("draining")
        (tmp_path / "go").touch()
        assert agent.process.wait(30) == 128 + number
        assert task.result(timeout=30) == pids[-1]
        assert " left " in agent.log
    assert not any(alive(pid) for pid in pids)


def test_workers_and_their_subprocesses_die_with_the_agent(url: str, tmp_path: Path) -> None:
    with served(url, tmp_path) as agent:
        agent.mesh.enqueue("slow", path=str(tmp_path / "pids"), until=str(tmp_path / "go"))
        agent.mesh.call("where", timeout=30)
        pids = pids_in(tmp_path / "pids")
        agent.process.kill()
        eventually_sync(lambda: not any(alive(pid) for pid in pids))


@pytest.mark.full
def test_task_is_killed_and_requeued_when_the_grace_period_ends(url: str, tmp_path: Path) -> None:
    with at_work(
        url, tmp_path, "-m", "streammesh", "agent", "--app", "tests.isolation.slow_handlers:app", "--grace", "0.2s"
    ) as agent:
        task = agent.mesh.enqueue("slow", path=str(tmp_path / "pids"), until=str(tmp_path / "go"))
        pids = pids_in(tmp_path / "pids")
        agent.process.send_signal(signal.SIGTERM)
        assert agent.process.wait(30) == 143
        assert task.record().state == "queued"
        assert not any(alive(pid) for pid in pids)


@pytest.mark.parametrize("way", ["timeout", "cancel", "kill"])
def test_subprocesses_of_a_handler_die_when_its_task_is_stopped(slow: AtWork, tmp_path: Path, way: str) -> None:
    task = slow.mesh.enqueue(
        "late" if way == "timeout" else "slow", path=str(tmp_path / "pids"), until=str(tmp_path / "go")
    )
    pids = pids_in(tmp_path / "pids")
    if way == "cancel":
        task.cancel()
    elif way == "kill":
        os.kill(pids[-1], signal.SIGKILL)
    with pytest.raises((TaskDead, TaskCancelled)):
        task.result(timeout=30)
    # They were ended before the task was.
    assert not any(alive(pid) for pid in pids)
    assert slow.mesh.call("where", timeout=30) not in pids


SCRIPT = """
import multiprocessing
from dataclasses import dataclass
from pathlib import Path

import tenacity

from streammesh import Agent

agent = Agent("script", grace=2.0)

@dataclass
class Order:
    item: str

class Busy(Exception):
    def __init__(self, code, why):
        super().__init__(why)
        self.code = code

policy = tenacity.Retrying(
    retry=tenacity.retry_if_exception_type(Busy), stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_none()
)

@agent.capability("order", isolation=ISOLATION, retry=policy)
def order(order: Order, path: str) -> str:
    if not Path(path).exists():
        Path(path).touch()
        raise Busy(503, "busy")
    return order.item
"""


@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_handlers_defined_in_the_main_script_run_in_workers(url: str, tmp_path: Path, isolation: str) -> None:
    (tmp_path / "library.py").write_text(
        f"ISOLATION = {isolation!r}" + SCRIPT + '\nif __name__ == "__main__":\n    agent.run()\n'
    )
    with at_work(url, tmp_path, "library.py") as agent:
        assert agent.mesh.call("order", {"order": {"item": "book"}, "path": str(tmp_path / "x")}, timeout=30) == "book"


@pytest.mark.parametrize(
    "start",
    [
        "child = multiprocessing.get_context('spawn').Process(target=agent.run); child.start(); child.join()",
        "os.closerange(0, 3); agent.run()",
    ],
    ids=["in a child of multiprocessing", "without stdin, stdout and stderr"],
)
def test_worker_processes_start_if_the_agent_is_a_multiprocessing_child_or_has_no_stdio(
    url: str, tmp_path: Path, start: str
) -> None:
    (tmp_path / "library.py").write_text(
        dedent(f"""
        import multiprocessing, os, subprocess
        from streammesh import Agent
        agent = Agent("script", grace=2.0)

        @agent.capability("speak", isolation="process")
        def speak() -> int:
            print("words", flush=True)
            return subprocess.run(["echo", "more words"]).returncode

        if __name__ == "__main__":
            {start}
        """)
    )
    with at_work(url, tmp_path, "library.py") as agent:
        assert [agent.mesh.call("speak", timeout=30) for _ in range(2)] == [0, 0]


def test_script_without_a_main_guard_fails_the_task_with_a_hint(url: str, tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text("ISOLATION = 'process'" + SCRIPT + "\nagent.run()\n")
    with at_work(url, tmp_path, "library.py") as agent:
        with pytest.raises(TaskDead, match='starts the agent under `if __name__ == "__main__"'):
            agent.mesh.call("order", {"order": {"item": "book"}, "path": str(tmp_path / "x")}, timeout=30)
        assert len(agent.mesh.agents()) == 1


def test_handler_import_error_in_a_worker_is_reported_in_the_task_error(url: str, tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        dedent("""
        from streammesh import Agent
        agent = Agent("script", grace=2.0)

        @agent.capability("hidden", isolation="process")
        def hidden() -> None: ...

        if __name__ == "__main__":
            agent.run()
        raise ImportError("not here")
        """)
    )
    with (
        at_work(url, tmp_path, "library.py") as agent,
        pytest.raises(TaskDead, match="the worker process cannot load __main__:hidden: ImportError: not here"),
    ):
        agent.mesh.call("hidden", timeout=30)


@pytest.mark.parametrize("isolation", ["process", "rq"])
async def test_tasks_go_to_the_new_agent_when_the_old_agent_cannot_import_its_code(
    url: str, tmp_path: Path, isolation: str
) -> None:
    """New code lies on the disk; the agents of the new release work already, and the old ones still do."""
    code = tmp_path / "library.py"
    code.write_text(
        dedent(f"""
        from streammesh import Agent
        agent = Agent("old", grace=2.0)

        @agent.capability("shelve", isolation="{isolation}")
        def shelve(n: int) -> str:
            return "old"

        if __name__ == "__main__":
            agent.run()
        """)
    )
    new = Agent("new")

    @new.capability("shelve")
    async def put(n: int) -> str:
        return "new"

    with at_work(url, tmp_path, "library.py") as old:
        code.write_text("import a_package_that_is_installed_next")
        async with Mesh.connect(url, namespace=old.mesh.namespace) as mesh, serving(mesh, new):
            await seen_ready(mesh, new)
            tasks = await mesh.enqueue_many("shelve", ({"n": n} for n in range(6)))
            assert set(await mesh.results(tasks, timeout=30)) == {"new"}


def test_subprocesses_of_earlier_tasks_die_with_a_killed_agent(url: str, tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        dedent("""
        import subprocess
        from streammesh import Agent
        agent = Agent("forgetful", grace=2.0)

        @agent.capability("browse", isolation="process")
        def browse() -> int:
            return subprocess.Popen(["sleep", "60"]).pid

        if __name__ == "__main__":
            agent.run()
        """)
    )
    with at_work(url, tmp_path, "library.py") as agent:
        program = Path("/proc", str(agent.mesh.call("browse", timeout=30)), "cmdline")
        assert program.read_bytes()
        agent.process.kill()
        eventually_sync(lambda: not program.exists() or not program.read_bytes(), timeout=30)


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs Linux's /proc")
def test_worker_blocked_in_c_code_dies_with_a_killed_agent(url: str, tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        dedent("""
        import ctypes, os, pathlib, subprocess
        from streammesh import Agent
        agent = Agent("stubborn", grace=2.0)

        @agent.capability("hold", isolation="process")
        def hold() -> None:
            child = subprocess.Popen(["sleep", "60"], start_new_session=True)
            pathlib.Path("pids").write_text(f"{os.getpid()} {child.pid} ")
            ctypes.PyDLL(None).sleep(60)

        if __name__ == "__main__":
            agent.run()
        """)
    )
    with at_work(url, tmp_path, "library.py") as agent:
        agent.mesh.enqueue("hold")
        pids = eventually_sync(lambda: (tmp_path / "pids").exists() and (tmp_path / "pids").read_text())
        agent.process.kill()
        programs = [Path("/proc", pid, "cmdline") for pid in str(pids).split()]
        eventually_sync(lambda: not any(one.exists() and one.read_bytes() for one in programs), timeout=30)


async def test_worker_process_is_reused_between_tasks(mesh: Mesh) -> None:
    agent = Agent("warm", slots=1)
    agent.capability("where", isolation="process")(where)
    agent.capability("again", isolation="process")(where)
    tasks = [await mesh.enqueue(name) for name in ("where", "again", "where", "again")]
    await run_until_idle(mesh, agent)
    assert len({await task.result() for task in tasks}) == 1


async def test_worker_startup_does_not_count_toward_the_task_timeout(mesh: Mesh) -> None:
    """No interpreter starts within a tenth of what this one imports."""
    agent = Agent("warm", slots=1)
    agent.capability("where", isolation="process", timeout=0.15)(where)
    task = await mesh.enqueue("where")
    await run_until_idle(mesh, agent)
    assert await task.result() != os.getpid()


@pytest.mark.full
async def test_dead_idle_worker_is_not_given_a_task(mesh: Mesh) -> None:
    agent = Agent("warm", slots=1)
    agent.capability("where", isolation="process")(where)
    async with serving(mesh, agent):
        for _ in range(3):
            pid = await mesh.call("where", timeout=30)
            os.kill(pid, signal.SIGKILL)
            assert await mesh.call("where", timeout=30) != pid


async def test_task_succeeds_even_if_a_thread_left_by_an_earlier_task_kills_the_worker_process(
    mesh: Mesh, tmp_path: Path
) -> None:
    agent = Agent("warm", slots=1)
    agent.capability("leaves", isolation="process")(leaves_an_end)
    agent.capability("innocent", isolation="process")(done_the_second_time)
    path = str(tmp_path / "end")
    agent.capability("between", isolation="process")(where)
    async with serving(mesh, agent):
        await mesh.call("leaves", path=path, timeout=30)
        # Its process still has the thread after another task.
        await mesh.call("between", timeout=30)
        task = await mesh.enqueue("innocent", path=path)
        assert await task.result(30) == "done"
    assert (await task.record()).attempt == 1


async def test_process_settings_changed_by_a_task_are_restored(mesh: Mesh) -> None:
    agent = Agent("warm", slots=1)
    agent.capability("unsettles", isolation="process")(unsettles)
    tasks = [await mesh.enqueue("unsettles") for _ in range(2)]
    await run_until_idle(mesh, agent)
    assert [await task.result() for task in tasks] == [[None, True, True]] * 2


async def test_retry_policy_applies_to_worker_process_errors_even_if_the_policy_is_not_importable(
    mesh: Mesh, tmp_path: Path
) -> None:
    """It is declared in this test alone; the error that it sees has the class, the text and the attributes."""
    agent, seen = Agent("here", slots=1), []

    def again(error: BaseException) -> bool:
        seen.append((isinstance(error, Busy), str(error), error.code if isinstance(error, Busy) else None))
        return isinstance(error, Busy)

    policy = tenacity.Retrying(
        stop=tenacity.stop_after_attempt(3), wait=tenacity.wait_none(), retry=tenacity.retry_if_exception(again)
    )
    agent.capability("fails", isolation="process", retry=policy)(fails_until_three)
    task = await mesh.enqueue("fails", path=str(tmp_path / "x"))
    await run_until_idle(mesh, agent)
    assert await task.result() == "done"
    assert seen == [(True, "busy, 503", 503)] * 2


async def test_worker_error_keeps_its_traceback(mesh: Mesh, tmp_path: Path) -> None:
    agent = Agent("here", slots=1)
    agent.capability("fails", isolation="process")(fails_until_three)
    task = await mesh.enqueue("fails", path=str(tmp_path / "x"))
    await run_until_idle(mesh, agent)
    detail = (await task.record()).fields["error_detail"]
    assert "in fails_until_three" in detail
    assert "raise Busy(503, path)" in detail
    with pytest.raises(TaskDead, match="Busy: busy, 503"):
        await task.result()


class Shelf:
    def method(self) -> None: ...


@pytest.mark.parametrize("isolation", ["process", "rq"])
@pytest.mark.parametrize(
    "function",
    [lambda: None, Shelf().method, functools.partial(where), print],
    ids=["lambda", "method", "partial", "builtin"],
)
def test_unimportable_handler_raises_config_error(isolation: str, function: object) -> None:
    agent = Agent("confused")
    with pytest.raises(ConfigError):
        agent.capability("a", isolation=isolation)(function)  # type: ignore[arg-type, call-overload]


@pytest.mark.parametrize(
    ("memory", "isolation", "says"),
    [
        ("1G", "process", "expected at least 268435456 bytes"),
        (0, "process", "expected at least 268435456 bytes"),
        (True, "process", "expected at least 268435456 bytes"),
        (1 << 30, "thread", "add isolation='process'"),
    ],
)
def test_invalid_memory_limit_raises_config_error(memory: object, isolation: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        Agent("confused").capability("a", isolation=isolation, memory=memory)(where)  # type: ignore[arg-type]


async def test_tasks_in_a_worker_share_one_event_loop_and_its_timers(mesh: Mesh) -> None:
    agent = Agent("here", slots=1)
    agent.capability("counts", isolation="process")(counts_loops)
    tasks = [await mesh.enqueue("counts") for _ in range(3)]
    await run_until_idle(mesh, agent)
    assert await mesh.results(tasks) == [[1, 1, 0], [2, 1, 1], [3, 1, 2]]


@pytest.mark.parametrize("leaves", ["a task", "a server"])
async def test_worker_is_not_reused_if_a_task_leaves_work_on_its_event_loop(mesh: Mesh, leaves: str) -> None:
    agent = Agent("here", slots=1)
    agent.capability("counts", isolation="process")(counts_loops)
    tasks = [await mesh.enqueue("counts", leaves=leaves) for _ in range(2)]
    await run_until_idle(mesh, agent)
    assert (await tasks[1].result())[:2] == [1, 1]
