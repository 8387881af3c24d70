"""RQ functions as capabilities.

A job is dispatched once, settled by callback or polling, and cancelled with its task.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import tenacity
from redis import Redis
from rq import Queue
from rq.job import Job

from streammesh import Agent, Mesh
from streammesh.errors import ConfigError, TaskCancelled, TaskDead, TaskExpired, TaskFailed
from streammesh.rq.task_as_job import job_id
from tests.rq.reports import heavy
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import Server
from tests.support.serving import serving

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parent.parent.parent
Workers = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def workers(url: str) -> Iterator[Workers]:
    """Starts `rq worker` processes for a queue."""
    started: list[subprocess.Popen[bytes]] = []

    def start(queue: str, *options: str) -> subprocess.Popen[bytes]:
        worker = subprocess.Popen(
            [sys.executable, "-m", "rq.cli", "worker", "-S", "json", "--quiet", "--url", url, *options, queue],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.DEVNULL,
        )
        started.append(worker)
        return worker

    yield start
    for worker in started:
        worker.kill()
        worker.wait()


@asynccontextmanager
async def serving_agent(mesh: Mesh, agent: Agent) -> AsyncIterator[Agent]:
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, patience=None) as own, serving(own, agent):
        yield agent


def bridge(queue: str, *functions: str, retries: int = 0, timeout: float = 30.0, callbacks: bool = True) -> Agent:
    agent = Agent("bridge")
    for name in functions:
        agent.rq(
            f"tests.rq.reports.{name}",
            queue=queue,
            capability=name.replace("_", "-"),
            retries=retries,
            timeout=timeout,
            callbacks=callbacks,
        )
    return agent


@pytest.mark.full
async def test_rq_worker_runs_the_task(mesh: Mesh, namespace: str, workers: Workers) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "build")):
        result = await mesh.call("build", {"title": "Q3", "pages": 2}, timeout=30)
        assert (result["title"], result["pages"]) == ("Q3", 2)
        assert result["pid"] != os.getpid()


@pytest.mark.full
async def test_job_result_is_fetched_by_polling_if_callbacks_are_disabled(
    mesh: Mesh, namespace: str, workers: Workers
) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "build", callbacks=False)):
        assert (await mesh.call("build", {"title": "Q4"}, timeout=30))["title"] == "Q4"


@pytest.mark.full
async def test_job_exception_becomes_the_task_error(mesh: Mesh, namespace: str, workers: Workers) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "broken", "unsendable", "ended")):
        with pytest.raises(TaskDead, match="SystemExit: 3"):
            await mesh.call("ended", timeout=30)
        with pytest.raises(TaskDead, match=r"^ValueError: no ink\nin black") as caught:
            await mesh.call("broken", {"reason": "no ink\nin black"}, timeout=30)
        assert caught.value.error_type == "ValueError"
        for plain in (True, False):
            with pytest.raises(TaskDead, match=r"result of job .* cannot be read"):
                await mesh.call("unsendable", {"plain": plain}, timeout=30)
    async with serving_agent(mesh, bridge(namespace, "broken", callbacks=False)):
        with pytest.raises(TaskDead, match=r"queue .* failed: ValueError: no ink"):
            await mesh.call("broken", {"reason": "no ink"}, timeout=30)


@pytest.mark.full
async def test_job_can_reject_its_task_or_request_a_retry(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "refused", "away", retries=1)):
        with pytest.raises(TaskFailed, match="no paper of that size") as caught:
            await mesh.call("refused", timeout=30)
        assert caught.value.attempts == 1
        assert await mesh.call("away", {"path": str(tmp_path / "log")}, timeout=30) == "printed"


@pytest.mark.full
async def test_retry_policy_sees_the_job_exception_class(mesh: Mesh, namespace: str, workers: Workers) -> None:
    workers(namespace)
    policy = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(ValueError),
        stop=tenacity.stop_after_attempt(2),
        wait=tenacity.wait_none(),
    )
    agent = Agent("bridge")
    agent.rq("tests.rq.reports.broken", queue=namespace, capability="broken", retry=policy)
    async with serving_agent(mesh, agent):
        with pytest.raises(TaskDead) as caught:
            await mesh.call("broken", {"reason": "no ink"}, timeout=30)
    assert caught.value.attempts == 2


@pytest.mark.full
async def test_each_retry_creates_a_separate_job(mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "murdered", retries=1)):
        with pytest.raises(TaskDead, match="failed"):
            await mesh.call("murdered", {"path": str(tmp_path / "log")}, timeout=40)
    assert (tmp_path / "log").read_text().split() == ["began", "began"]


@pytest.mark.full
async def test_task_becomes_dead_if_the_rq_process_that_runs_its_job_is_killed(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "murdered")):
        with pytest.raises(TaskDead, match=r"Work-horse terminated unexpectedly|failed"):
            await mesh.call("murdered", {"path": str(tmp_path / "log")}, timeout=30)


@pytest.mark.full
async def test_rq_enforces_the_job_timeout(mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "endless", timeout=1.0)):
        with pytest.raises(TaskDead, match="JobTimeoutException"):
            await mesh.call("endless", {"path": str(tmp_path / "log")}, timeout=30)


@pytest.mark.full
async def test_cancelling_the_task_stops_the_job(mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "endless", "note")):
        task = await mesh.enqueue("endless", path=str(tmp_path / "log"))
        await eventually(lambda: (tmp_path / "log").exists(), timeout=30)
        await task.cancel()
        with pytest.raises(TaskCancelled):
            await task.result(timeout=30)
        # The worker is free again.
        assert await mesh.call("note", {"path": str(tmp_path / "log"), "word": "next"}, timeout=30) == "next"


async def test_rq_job_is_stopped_if_it_starts_while_its_task_is_being_cancelled(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cancel, log = Job.cancel, tmp_path / "log"

    def too_late(job: Job) -> None:
        workers(namespace)
        eventually_sync(log.exists, timeout=30)
        cancel(job)

    monkeypatch.setattr(Job, "cancel", too_late)
    async with serving_agent(mesh, bridge(namespace, "endless", "note")):
        task = await mesh.enqueue("endless", path=str(log))
        await eventually(lambda: mesh.store.command("EXISTS", f"rq:job:{job_id(task.id, 0)}"))
        await task.cancel()
        await eventually(log.exists, timeout=30)
        # The only worker is free again.
        assert await mesh.call("note", {"path": str(log), "word": "next"}, timeout=30) == "next"


async def test_cancelling_before_a_worker_starts_removes_the_job(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    async with serving_agent(mesh, bridge(namespace, "note")):
        task = await mesh.enqueue("note", path=str(tmp_path / "log"), word="never")
        await eventually(lambda: mesh.store.command("EXISTS", f"rq:job:{job_id(task.id, 0)}"))
        await task.cancel()
        with pytest.raises(TaskCancelled):
            await task.result(timeout=30)
        workers(namespace)
        await mesh.call("note", {"path": str(tmp_path / "log"), "word": "second"}, timeout=30)
    assert (tmp_path / "log").read_text().split() == ["second"]


@pytest.mark.full
async def test_task_deadline_also_stops_the_rq_job(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    workers(namespace)
    async with serving_agent(mesh, bridge(namespace, "endless", "note")):
        task = await mesh.enqueue("endless", {"path": str(tmp_path / "log")}, deadline=3)
        with pytest.raises((TaskExpired, TaskDead)):
            await task.result(timeout=30)
        assert await mesh.call("note", {"path": str(tmp_path / "log"), "word": "next"}, timeout=30) == "next"


@pytest.mark.full
async def test_an_agent_that_takes_over_waits_for_the_same_job(
    mesh: Mesh, url: str, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    """The agent is killed while RQ works: the job is not dispatched again, its result is the task's."""
    workers(namespace)
    (tmp_path / "app.py").write_text(
        "from streammesh import Agent\n"
        "agent = Agent('bridge')\n"
        f"agent.rq('tests.rq.reports.slow_note', queue={namespace!r}, capability='slow-note')\n"
    )
    first = subprocess.Popen(
        [sys.executable, "-m", "streammesh", "-u", url, "-N", namespace, "agent", "--app", "app:agent"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stderr=subprocess.DEVNULL,
    )
    try:
        task = await mesh.enqueue(
            "slow-note", path=str(tmp_path / "log"), word="once", until=str(tmp_path / "go"), id="job:1.a"
        )
        await eventually(lambda: (tmp_path / "log").exists(), timeout=30)
    finally:
        first.send_signal(signal.SIGKILL)
        first.wait()
    async with serving_agent(mesh, bridge(namespace, "slow_note")) as agent:
        await eventually(lambda: agent.serving and agent.serving.parts.tasks.settler.claimed, timeout=30)
        (tmp_path / "go").touch()
        assert await task.result(timeout=30) == "once"
        assert (await task.record()).attempt == 2
    assert (tmp_path / "log").read_text().split() == ["once"]


@pytest.mark.full
async def test_next_agent_collects_the_rq_job_results_of_a_drained_agent_without_rerunning_the_jobs(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    workers(namespace)
    agent = bridge(namespace, "slow_note", "note")
    agent.grace = 0.1
    async with serving_agent(mesh, agent):
        going = await mesh.enqueue("slow-note", path=str(tmp_path / "log"), word="once", until=str(tmp_path / "go"))
        await eventually(lambda: (tmp_path / "log").exists(), timeout=30)
        waiting = await mesh.enqueue("note", path=str(tmp_path / "log"), word="twice")
        await eventually(lambda: mesh.store.command("EXISTS", f"rq:job:{job_id(waiting.id, 0)}"))
    async with serving_agent(mesh, bridge(namespace, "slow_note", "note")):
        (tmp_path / "go").touch()
        assert [await task.result(timeout=30) for task in (going, waiting)] == ["once", "twice"]
    assert (tmp_path / "log").read_text().split() == ["once", "twice"]


async def test_deleted_job_fails_the_task(mesh: Mesh, namespace: str) -> None:
    async with serving_agent(mesh, bridge(namespace, "note")):
        task = await mesh.enqueue("note", path="/nowhere", word="x")
        key = f"rq:job:{job_id(task.id, 0)}"
        await eventually(lambda: mesh.store.command("EXISTS", key))
        await mesh.store.command("DEL", key)
        with pytest.raises(TaskDead, match="is gone"):
            await task.result(timeout=30)


@pytest.mark.full
async def test_rq_isolation_runs_each_task_in_a_separate_process(mesh: Mesh, tmp_path: Path) -> None:
    async with serving_agent(mesh, heavy):
        done = [await mesh.call("square", {"n": n}, timeout=30) for n in (3, 4)]
        assert [one["squared"] for one in done] == [9, 16]
        assert len({os.getpid(), *(one["pid"] for one in done)}) == 3
        with pytest.raises(TaskDead, match="killed by SIGKILL"):
            await mesh.call("crash", {}, timeout=30)
        with pytest.raises(TaskDead, match="took longer than 1 s"):
            await mesh.call("spin", {"path": str(tmp_path / "log")}, timeout=30)
        assert (await mesh.call("square", {"n": 5}, timeout=30))["squared"] == 25


def test_invalid_declaration_raises_config_error() -> None:
    agent = Agent("bridge")
    with pytest.raises(ConfigError, match="dotted name such as reports"):
        agent.rq("build")
    with pytest.raises(ConfigError, match="timeout=0"):
        agent.rq("reports.build", timeout=0)
    with pytest.raises(ConfigError, match="at the top level of a module"):

        @agent.capability("inner", isolation="rq")
        def inner() -> None: ...


def test_job_ids_are_valid_for_rq_and_distinct() -> None:
    assert job_id("doc-17", 0) == "doc-17"
    assert job_id("doc-17", 2) == "doc-17-r2"
    assert job_id("a:b", 0) != job_id("a.b", 0)


@pytest.mark.full
async def test_reused_task_id_never_gets_the_result_of_another_job(
    mesh: Mesh, namespace: str, workers: Workers, tmp_path: Path
) -> None:
    workers(namespace)
    log, id = tmp_path / "log", f"doc-{namespace}"
    with Redis.from_url(mesh.url) as client:
        Queue(f"{namespace}-own", connection=client).enqueue("os.getpid", job_id=f"own-{namespace}")
    async with serving_agent(mesh, bridge(namespace, "note")):
        task = await mesh.enqueue("note", {"path": str(log), "word": "first"}, id=id)
        await task.result(30)
        await mesh.queue.retry([id])
        await mesh.task(id).result(30)
        assert await mesh.call("note", {"path": os.devnull, "word": "w"}, id=f"own-{namespace}", timeout=30) == "w"
        # Its retention is over.
        await mesh.store.command("DEL", mesh.keys.task(id))
        assert await mesh.call("note", {"path": str(log), "word": "again"}, id=id, timeout=30) == "again"
    async with (
        Mesh.connect(mesh.url, namespace=f"{namespace}-2") as other,
        serving_agent(other, bridge(namespace, "note")),
    ):
        assert await other.call("note", {"path": str(log), "word": "other"}, id=id, timeout=30) == "other"
    assert log.read_text().split() == ["first", "first", "again", "other"]


async def test_queue_without_a_worker_is_logged(mesh: Mesh, namespace: str, caplog: pytest.LogCaptureFixture) -> None:
    async with serving_agent(mesh, bridge(namespace, "build")):
        task = await mesh.enqueue("build", title="Q3")
        await eventually(lambda: f"RQ's queue {namespace!r} has no worker" in caplog.text)
        # Otherwise the agent would wait for the task until its grace period ends.
        await task.cancel()


async def test_task_waits_while_the_rq_server_is_unavailable(
    mesh: Mesh, workers: Workers, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server, agent = Server("valkey", tmp_path), Agent("bridge", slots=1)
    agent.capability("ping")(lambda: "pong")
    agent.rq("tests.rq.reports.build", queue="far", capability="build", url=server.url, retries=0)
    server.start()
    try:
        async with serving_agent(mesh, agent):
            first = workers("far", "--url", server.url)
            await mesh.call("build", title="before", timeout=30)
            first.kill()
            server.stop()
            task = await mesh.enqueue("build", title="meanwhile")
            await eventually(lambda: "cannot accept a job now" in caplog.text)
            # The only slot is free.
            assert await mesh.call("ping", timeout=30) == "pong"
            server.start()
            workers("far", "--url", server.url)
            assert (await task.result(timeout=30))["title"] == "meanwhile"
    finally:
        server.kill()


@pytest.mark.parametrize("callbacks", [True, False])
async def test_error_from_a_pickle_worker_asks_for_a_separate_queue(mesh, namespace, workers, callbacks):
    workers(namespace, "-S", "pickle")
    async with serving_agent(mesh, bridge(namespace, "build", callbacks=callbacks)):
        with pytest.raises(TaskDead, match=r"uses pickle. Give the bridge its own queue"):
            await mesh.call("build", {"title": "Q3"}, timeout=30)
