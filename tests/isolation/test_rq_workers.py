"""The workers of ``isolation="rq"``: each task gets its own outcome, whatever happens to other tasks and to them."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from streammesh.errors import TaskDead
from tests.isolation.conftest import at_work
from tests.support.eventually import eventually_sync

pytestmark = pytest.mark.full

SCRIPT = """
import os, time
from streammesh import Agent
agent = Agent("script", slots=1)

@agent.capability("brief", isolation="rq", timeout=0.5)
def brief(seconds, word=""):
    time.sleep(seconds)
    return word

@agent.capability("long", isolation="rq")
def long():
    print(os.getppid(), file=open("worker", "w"), flush=True)
    time.sleep(60)

if __name__ == "__main__":
    agent.run()
"""


@pytest.fixture(autouse=True)
def _script(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SCRIPT)


def test_a_timeout_kills_no_later_task(url: str, tmp_path: Path) -> None:
    with at_work(url, tmp_path, "app.py") as agent:
        tasks = agent.mesh.enqueue_many("brief", [{"seconds": seconds} for seconds in (30, 0.05) * 12])
        assert agent.mesh.results(tasks, raising=False, timeout=100)[1::2] == [""] * 12


def test_a_task_is_told_that_its_worker_has_died(url: str, tmp_path: Path) -> None:
    with at_work(url, tmp_path, "app.py") as agent:
        task, file = agent.mesh.enqueue("long"), tmp_path / "worker"
        os.kill(int(eventually_sync(lambda: file.exists() and file.read_text())), signal.SIGKILL)
        with pytest.raises(TaskDead, match="its worker of RQ has ended: its process was killed by SIGKILL"):
            task.result(20)
        assert agent.mesh.call("brief", seconds=0, word="next", timeout=30) == "next"


def test_two_meshes_on_a_server_share_no_queue_and_no_job(url: str, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with at_work(url, tmp_path, "app.py") as one, at_work(url, tmp_path / "other", "../app.py") as other:
        for n in range(3):
            for word, agent in (("one", one), ("other", other)):
                assert agent.mesh.call("brief", seconds=0, word=word, id=f"same-{n}", timeout=30) == word
