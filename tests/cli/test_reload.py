"""`--reload` drains each process once, runs the last save, and keeps watching or says why not."""

from __future__ import annotations

import asyncio
import os
import py_compile
import signal
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import watchfiles

from streammesh.cli import supervisor
from streammesh.cli.supervisor import Child, Supervisor
from tests.support.eventually import eventually

#: Stands in for an agent. It reports its code and each signal, and its drain lasts until the file `done` exists.
PROGRAM = """
import os, signal, time
def say(word):
    with open("said", "a") as file:
        print(word, file=file)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
import app
say(app.version)
draining = False
while not (draining and os.path.exists("done")):
    if signal.SIGTERM in signal.sigpending():
        draining = signal.sigwait([signal.SIGTERM])
        say("term")
    time.sleep(0.01)
if signal.SIGTERM in signal.sigpending():
    say("term")
os.unlink("done")
"""


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.child = Child([sys.executable, "-c", PROGRAM], dict(os.environ), "app")
        self.supervisor = Supervisor([self.child], reload=True)

    def save(self, version: str) -> None:
        """Keep the size and time, as two quick saves can."""
        (self.folder / "app.py").write_text(f"version = {version!r}")
        os.utime(self.folder / "app.py", (1e9, 1e9))

    def end_drain(self) -> None:
        (self.folder / "done").touch()

    async def says(self, words: str) -> None:
        def said() -> bool:
            assert (self.folder / "said").read_text().split() == words.split()
            return True

        await eventually(said, timeout=20)


@pytest.fixture
async def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Project]:
    monkeypatch.chdir(tmp_path)
    # Signal handlers would outlive the test.
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    project = Project(tmp_path)
    project.save("one")
    py_compile.compile("app.py", invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    (tmp_path / "said").touch()
    yield project
    if (process := project.child.process) and process.returncode is None:
        process.kill()
        await process.wait()


@pytest.fixture
async def start(project: Project) -> AsyncIterator[Callable[[], None]]:
    tasks: list[asyncio.Task[int]] = []
    yield lambda: tasks.append(asyncio.create_task(project.supervisor.supervise()))
    tasks[0].cancel()
    await asyncio.wait(tasks)


async def test_a_drain_survives_more_saves_and_the_last_save_runs(project, start, caplog):
    caplog.set_level("INFO", "streammesh.agent")
    start()
    await project.says("one")
    project.save("two")
    await project.says("one term")
    caplog.clear()
    project.save("end")
    await eventually(lambda: "app.py changed" in caplog.text)
    project.end_drain()
    await project.says("one term end")


async def test_only_the_second_interrupt_cuts_off_the_drain_of_a_reload(project, start, monkeypatch):
    start()
    await project.says("one")
    project.save("two")
    await project.says("one term")
    sent = []
    monkeypatch.setattr(project.child.process, "terminate", lambda: sent.append(True))
    monkeypatch.setattr(project.child.process, "send_signal", sent.append)
    for count in (0, 1):
        project.supervisor._on_signal(signal.SIGINT)
        assert len(sent) == count


async def test_a_save_ends_the_backoff_after_a_crash_and_later_saves_count(project, start, monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "MIN_BACKOFF_S", 30)
    start()
    await project.says("one")
    (await eventually(lambda: project.child.process)).kill()
    await eventually(lambda: "restarting in" in caplog.text)
    project.save("two")
    await project.says("one two")
    project.save("end")
    await project.says("one two term")


async def test_folders_next_to_an_unreadable_one_are_watched(project, start, monkeypatch):
    """Root can read any folder, so the errors are imitated."""
    for name in ("pgdata", "shop/models"):
        (project.folder / name).mkdir(parents=True)
    notify, scandir = watchfiles.main.RustNotify, os.scandir

    def watch(paths, debug, polling, delay, recursive, *more):
        if recursive or str(project.folder / "pgdata") in paths:
            raise PermissionError("pgdata")
        return notify(paths, debug, polling, delay, recursive, *more)

    def scan(path):
        if str(path).endswith("pgdata"):
            raise PermissionError(path)
        return scandir(path)

    monkeypatch.setattr(watchfiles.main, "RustNotify", watch)
    monkeypatch.setattr(os, "scandir", scan)
    start()
    await project.says("one")
    (project.folder / "new").mkdir()
    (project.folder / "shop/models/order.py").touch()
    project.end_drain()
    await project.says("one term one")
    (project.folder / "new/module.py").touch()
    await project.says("one term one term")


async def test_a_failed_watcher_is_logged_and_the_agent_runs(project, start, monkeypatch, caplog):
    def fail(*_):
        raise OSError("OS file watch limit reached")

    monkeypatch.setattr(watchfiles.main, "RustNotify", fail)
    start()
    await project.says("one")
    assert "--reload stopped watching files: OS file watch limit reached" in caplog.text
