"""Worker startup and module import do not count toward the task's timeout, and lose no output."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Work
from streammesh.errors import TaskDead
from streammesh.isolation import process_pool
from streammesh.rq import worker_pool
from streammesh.testing.until_idle import working
from tests.isolation.conftest import at_work
from tests.isolation.slow_handlers import where
from tests.support.eventually import eventually

SCRIPT = """
import atexit, time
from streammesh import Agent
agent = Agent("script", grace=2.0)
if __name__ != "__main__":
    time.sleep(3)
    file = open("lines", "a")
    atexit.register(file.write, " goodbye")

@agent.capability("note", isolation=ISOLATION, timeout=2.5)
def note(): file.write("noted")

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_slow_module_import_causes_no_timeout_and_loses_no_file_output(
    url: str, tmp_path: Path, isolation: str
) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        agent.mesh.call("note", timeout=30)
        agent.process.terminate()
        agent.process.wait(30)
    assert (tmp_path / "lines").read_text() == "noted goodbye"


@pytest.mark.full
def test_handler_import_that_needs_django_setup_fails_the_task_with_a_hint(url: str, tmp_path: Path) -> None:
    (tmp_path / "rows.py").write_text("import django.contrib.contenttypes.models\ndef count(): return 1\n")
    (tmp_path / "shop.py").write_text(
        "import django, django.conf, streammesh\n"
        "django.conf.settings.configure(INSTALLED_APPS=['django.contrib.contenttypes']); django.setup()\n"
        "import rows\nagent = streammesh.Agent('shop')\n"
        "agent.capability('count', isolation='process', retries=0)(rows.count)\nagent.run()\n"
    )
    with (
        at_work(url, tmp_path, "shop.py") as agent,
        pytest.raises(TaskDead, match=r"cannot load rows.count: ImproperlyConfigured.*such as django.setup"),
    ):
        agent.mesh.call("count", timeout=30)


@pytest.mark.full
async def test_workers_do_not_import_files_from_the_current_directory(
    mesh: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "email.py").write_text("raise SystemExit('no standard module')")
    monkeypatch.chdir(tmp_path)
    agent = Agent("mailer")
    agent.capability("process", isolation="process")(where)
    agent.capability("rq", isolation="rq")(where)
    async with working(mesh, agent):
        await asyncio.gather(mesh.call("process", timeout=30), mesh.call("rq", timeout=30))


@pytest.mark.full
async def test_task_fails_if_no_rq_worker_can_start(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_pool, "command_for", lambda *_: ["sh", "-c", "exit 3"])
    agent = Agent("mailer", slots=1)
    agent.capability("rq", isolation="rq")(where)
    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="keep exiting before they start a job, most recently with exit code 3"):
            await mesh.call("rq", timeout=30)


async def test_isolated_task_times_out_if_middleware_hangs(mesh: Mesh) -> None:
    agent = Agent("mailer")
    agent.capability("where", isolation="process", timeout=0.05)(where)

    @agent.around
    async def pooled(work: Work) -> AsyncIterator[None]:
        await asyncio.Event().wait()
        yield

    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="took longer than"):
            await mesh.call("where", timeout=30)


EXPORT = """
from streammesh import Agent
agent = Agent("script")

@agent.capability("export", isolation="process", result=len)
def export():
    yield from ["x" * 50_000] * 25

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.full
@pytest.mark.parametrize("before", [(), ("-m", "cProfile", "-o", "profile.out")])
def test_handler_defined_in_a_script_can_stream_more_data_than_the_result_size_limit(
    url: str, tmp_path: Path, before: tuple[str, ...]
) -> None:
    (tmp_path / "library.py").write_text(EXPORT)
    with at_work(url, tmp_path, *before, "library.py") as agent:
        assert agent.mesh.call("export", timeout=30) == 25


@pytest.mark.full
async def test_worker_that_does_not_accept_a_task_is_replaced(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "SLOW_WORKER_S", 0.2)
    agent = Agent("shop")
    agent.capability("pid", isolation="process", retries=0)(where)
    async with working(mesh, agent):
        os.kill(first := await mesh.call("pid", timeout=30), signal.SIGSTOP)
        assert await mesh.call("pid", timeout=30) != first


@pytest.fixture
def held_loads(monkeypatch: pytest.MonkeyPatch) -> tuple[list[object], asyncio.Semaphore]:
    """The workers that have begun to load a handler. Each needs a permit to finish. Two may load together."""
    began, permits, load = [], asyncio.Semaphore(0), process_pool.Worker.load

    async def held(worker, *args) -> None:
        began.append(worker)
        await permits.acquire()
        await load(worker, *args)

    monkeypatch.setattr(process_pool.Worker, "load", held)
    monkeypatch.setattr(process_pool, "MAX_LOADING", 2)
    return began, permits


@pytest.mark.full
async def test_burst_of_short_tasks_reuses_the_first_ready_worker(mesh: Mesh, held_loads, monkeypatch) -> None:
    monkeypatch.setattr(process_pool, "MAX_TURN_S", 600)
    (began, permits), agent = held_loads, Agent("shop")
    agent.capability("pid", isolation="process", retries=0)(where)
    tasks = await mesh.enqueue_many("pid", [{}] * 12)
    async with working(mesh, agent):
        results = [asyncio.ensure_future(task.result(timeout=60)) for task in tasks]
        await eventually(lambda: len(began) >= 2)
        permits.release()
        await eventually(lambda: sum(result.done() for result in results) >= 10)
        assert len(began) <= 3
        for _ in began:
            permits.release()
        assert len(set(await asyncio.gather(*results))) == len(began)


@pytest.mark.full
async def test_hanging_imports_do_not_keep_other_tasks_from_a_worker(mesh: Mesh, held_loads, monkeypatch) -> None:
    monkeypatch.setattr(process_pool, "MAX_TURN_S", 0.05)
    (began, permits), agent = held_loads, Agent("shop")
    agent.capability("pid", isolation="process", retries=0)(where)
    tasks = await mesh.enqueue_many("pid", [{}] * 3)
    async with working(mesh, agent):
        await eventually(lambda: len(began) == 3)
        for _ in began:
            permits.release()
        assert len({await task.result(timeout=60) for task in tasks}) == 3


ELSEWHERE = """
import os, sys, types
from streammesh import Agent
agent = Agent("script")

@agent.capability("leave")
def leave():
    os.chdir("/")
    sys.modules["__main__"] = types.ModuleType("__main__")

@agent.capability("where", isolation=ISOLATION, retries=0)
def where(): return os.getcwd()

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_worker_starts_in_the_original_working_directory_of_the_agent(url: str, tmp_path: Path, isolation: str) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{ELSEWHERE}")
    with at_work(url, tmp_path, "library.py") as agent:
        agent.mesh.call("leave", timeout=30)
        assert agent.mesh.call("where", timeout=30) == str(tmp_path.resolve())


@pytest.mark.full
def test_agent_fails_to_start_if_gevent_has_patched_the_queues(url: str, namespace: str) -> None:
    code = "import gevent.monkey as m; m.patch_all(thread=False, select=False); import streammesh as s, sys; "
    code += "a = s.Agent('a'); a.capability('b')(lambda: 1); a.run(sys.argv[1], namespace=sys.argv[2], burst=True)"
    ended = subprocess.run([sys.executable, "-c", code, url, namespace], capture_output=True, timeout=60, check=False)
    assert b"gevent has patched Python's thread queues" in ended.stderr
