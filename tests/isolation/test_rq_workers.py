"""With ``isolation="rq"``, each task gets its own outcome, whatever happens to other tasks or workers."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest
from redis import Redis
from rq.suspension import suspend

from streammesh.errors import TaskDead
from streammesh.serialization.codec import MAX_BYTES
from tests.isolation.conftest import at_work
from tests.support.eventually import eventually_sync
from tests.support.servers import Server
from tests.support.topologies import Sentinels

pytestmark = pytest.mark.full

SCRIPT = """
import os, time
from streammesh import Agent
agent = Agent("script", slots=1)

@agent.capability("brief", isolation="rq", timeout=0.5)
def brief(seconds, word=""):
    time.sleep(seconds)
    return word

@agent.capability("quotes", isolation="rq")
def quotes(count):
    return '"' * count

@agent.capability("long", isolation="rq")
def long():
    print(os.getppid(), file=open("worker", "w"), flush=True)
    time.sleep(60)

@agent.capability("gated", isolation="rq", timeout=2)
def gated():
    print("begun", file=open("begun", "a"), flush=True)
    while not os.path.exists("go"): time.sleep(0.01)
    return "done"

if __name__ == "__main__":
    agent.run()
"""


@pytest.fixture(autouse=True)
def _script(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SCRIPT)


def test_timeout_of_one_task_does_not_kill_the_next_task_on_the_same_rq_worker(url: str, tmp_path: Path) -> None:
    with at_work(url, tmp_path, "app.py") as agent:
        tasks = agent.mesh.enqueue_many("brief", [{"seconds": seconds} for seconds in (30, 0.05) * 12])
        assert agent.mesh.results(tasks, raising=False, timeout=100)[1::2] == [""] * 12


def test_task_error_reports_that_its_rq_worker_was_killed(url: str, tmp_path: Path) -> None:
    with at_work(url, tmp_path, "app.py") as agent:
        task, file = agent.mesh.enqueue("long"), tmp_path / "worker"
        os.kill(int(eventually_sync(lambda: file.exists() and file.read_text())), signal.SIGKILL)
        with pytest.raises(TaskDead, match="the task's RQ worker exited: its process was killed by SIGKILL"):
            task.result(30)
        assert agent.mesh.call("brief", seconds=0, word="next", timeout=30) == "next"


def test_two_meshes_on_one_server_share_no_rq_queue_or_job(url: str, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with at_work(url, tmp_path, "app.py") as one, at_work(url, tmp_path / "other", "../app.py") as other:
        for n in range(3):
            for word, agent in (("one", one), ("other", other)):
                assert agent.mesh.call("brief", seconds=0, word=word, id=f"same-{n}", timeout=30) == word


@pytest.mark.parametrize("fault", ["away", "full"])
def test_result_survives_if_redis_is_unavailable_or_full_when_the_task_ends(tmp_path: Path, fault: str) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        with at_work(server.url, tmp_path, "app.py") as agent, Redis.from_url(server.url) as client:
            task = agent.mesh.enqueue("gated")
            eventually_sync((tmp_path / "begun").exists)
            over = time.monotonic() + 3
            server.stop() if fault == "away" else client.config_set("maxmemory", 1)
            (tmp_path / "go").touch()
            eventually_sync(lambda: time.monotonic() > over, what="the fault has outlasted the timeout")
            server.start() if fault == "away" else client.config_set("maxmemory", 0)
            assert task.result(30) == "done"
            assert (tmp_path / "begun").read_text() == "begun\n"
            assert agent.mesh.call("brief", seconds=0, word="next", timeout=30) == "next"
    finally:
        server.kill()


def test_rq_isolation_works_with_sentinels_and_a_durability_level(tmp_path: Path) -> None:
    with (
        Sentinels("valkey", tmp_path / "set") as sentinels,
        at_work(f"{sentinels.url}?durability=primary", tmp_path, "app.py") as agent,
    ):
        assert agent.mesh.call("brief", seconds=0, word="done", timeout=30) == "done"


def test_agent_without_rq_permissions_fails_to_start_and_suggests_the_acl_rules(tmp_path: Path) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    url = server.url.replace("//", "//a:secret@")
    env = os.environ | {"STREAMMESH_REDIS_URL": url}
    run = partial(subprocess.run, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=30)
    try:
        with Redis.from_url(server.url) as client:
            role = shlex.split(
                run([sys.executable, "-m", "streammesh", "acl", "--role", "agent", "--url", server.url]).stdout
            )
            client.execute_command("ACL SETUSER", "a", *role, "on", ">secret")
            said = run([sys.executable, "app.py"]).stderr
            assert "secret" not in said
            cure = said.partition("RQ needs; add the ACL rules ")[2].partition(". Alternatively")[0]
            assert cure, said
            # With the keys of every mesh.
            client.execute_command("ACL SETUSER", "a", *cure.split(), "~{*")
            client.acl_log_reset()
            with at_work(url, tmp_path, "app.py") as agent:
                with pytest.raises(TaskDead, match="took longer"):
                    agent.mesh.call("brief", seconds=30, timeout=30)
                assert agent.mesh.call("brief", seconds=0, word="done", timeout=30) == "done"
            assert [one["object"] for one in client.acl_log()] == []
    finally:
        server.kill()


def test_rq_workers_pick_up_a_rotated_password_file(tmp_path: Path) -> None:
    server, file = Server("valkey", tmp_path), tmp_path / "url"
    server.start()
    start = (
        f"import os; del os.environ['STREAMMESH_REDIS_URL']; os.environ['STREAMMESH_REDIS_URL_FILE'] = {str(file)!r}"
    )
    (tmp_path / "app.py").write_text(f"if __name__ == '__main__': {start}{SCRIPT}")
    try:
        with Redis.from_url(server.url) as client:
            client.execute_command("ACL SETUSER", "a", "on", ">old", "~*", "&*", "+@all")
            file.write_text(server.url.replace("//", "//a:old@"))
            with at_work(server.url, tmp_path, "app.py") as agent:
                assert agent.mesh.call("brief", seconds=0, word="old", timeout=30) == "old"
                file.write_text(server.url.replace("//", "//a:n%40w@"))
                client.execute_command("ACL SETUSER", "a", "<old", ">n@w")
                assert agent.mesh.call("brief", seconds=0, word="new", timeout=30) == "new"
    finally:
        server.kill()


def test_rq_suspend_does_not_pause_agent_workers(tmp_path: Path) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        with at_work(server.url, tmp_path, "app.py") as agent, Redis.from_url(server.url) as client:
            suspend(client)
            assert agent.mesh.call("brief", seconds=0, word="done", timeout=30) == "done"
    finally:
        server.kill()


def test_maximum_size_result_is_delivered_even_if_every_character_needs_json_escaping(url: str, tmp_path: Path) -> None:
    with at_work(url, tmp_path, "app.py") as agent:
        count = (MAX_BYTES - 2) // 2
        assert agent.mesh.call("quotes", count=count, timeout=30) == '"' * count
