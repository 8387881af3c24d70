"""Any Redis client can write to an agent's RQ queue, but the agent never runs such foreign jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import rq
from redis import Redis
from rq import Callback, Queue
from rq.job import Job

from tests.isolation.conftest import AtWork
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

MARKS = "tests.isolation.slow_handlers.leave_a_mark"


@pytest.fixture
def client(server: Server) -> Iterator[Redis]:
    """Of the database in which the agent works."""
    with Redis.from_url(server.url) as client:
        yield client


@pytest.fixture
def queue(deeds: AtWork, client: Redis) -> Queue:
    """The queue of the agent's horses, after they have done something."""
    deeds.mesh.call("rq-plain", {"n": 1}, timeout=60)
    (agent,) = deeds.mesh.agents()
    return Queue(f"streammesh-{deeds.mesh.namespace}.{agent.id}", connection=client, serializer="json")


def ended(job: Job) -> str:
    def status() -> str:
        word = str(job.get_status()).rpartition(".")[2].lower()
        return word if word in ("failed", "finished", "stopped") else ""

    return eventually_sync(status, timeout=30)


def system(queue: Queue, path: Path, own: Job) -> Job:
    return queue.enqueue_call("os.system", args=(f"touch {path}",))


def a_function(queue: Queue, path: Path, own: Job) -> Job:
    return queue.enqueue_call(MARKS, args=(str(path),))


def a_former_name(queue: Queue, path: Path, own: Job) -> Job:
    payload = {"command": f"touch {path}"}
    return queue.enqueue_call("streammesh.rq.work.handle", kwargs={"where": "os:system", "payload": payload})


def an_order_of_its_own(queue: Queue, path: Path, own: Job) -> Job:
    text = '{"capability":"x","where":"os:system","task":"t","payload":"{}","failures":0,"elapsed":0,"memory":null}'
    return queue.enqueue_call("streammesh.rq.work.Order", kwargs={"order": text, "proof": own.kwargs["proof"]})


def a_copy_of_an_order(queue: Queue, path: Path, own: Job) -> Job:
    return queue.enqueue_call("streammesh.rq.work.Order", kwargs=own.kwargs)


def callbacks(queue: Queue, path: Path, own: Job) -> Job:
    call = Callback(MARKS)
    return queue.enqueue_call("os.getcwd", on_success=call, on_failure=call, on_stopped=call, description=str(path))


@pytest.mark.parametrize(
    "write", [system, a_function, a_former_name, an_order_of_its_own, a_copy_of_an_order, callbacks]
)
@pytest.mark.full
def test_rq_job_not_signed_by_the_agent_fails_without_being_run(
    deeds: AtWork, queue: Queue, tmp_path: Path, write: Callable[..., Job]
) -> None:
    job = write(queue, tmp_path / "mark", own_job(queue))
    assert ended(job) == "failed"
    assert not (tmp_path / "mark").exists()
    deeds.says(f"job {job.id} of RQ's queue {queue.name} was not signed by agent")
    assert deeds.mesh.call("rq-plain", {"n": 2}, timeout=60) == 2


def own_job(queue: Queue) -> Job:
    """A job that the agent has sent."""
    ids = queue.finished_job_registry.get_job_ids(cleanup=False)
    return Job.fetch(ids[-1], connection=queue.connection, serializer="json")


@pytest.mark.full
def test_callbacks_that_another_client_attaches_to_an_rq_job_are_never_called(
    deeds: AtWork, queue: Queue, tmp_path: Path, client: Redis
) -> None:
    job, asked = own_job(queue), []

    class Listener(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Listener) as listener:
        Thread(target=listener.serve_forever, daemon=True).start()
        if hasattr(rq, "Webhook"):
            job.webhooks = [rq.Webhook(f"http://127.0.0.1:{listener.server_port}/", "finished")]
        job._success_callback_name = MARKS
        job.description = str(tmp_path / "mark")
        job.save()
        client.hset(job.key, mapping={"status": "queued", "success_callback_name": MARKS})
        before = job.last_heartbeat
        client.lpush(queue.key, job.id)
        eventually_sync(
            lambda: ended(job) == "finished" and Job.fetch(job.id, client, "json").last_heartbeat != before, timeout=30
        )
        assert deeds.mesh.call("rq-plain", {"n": 3}, timeout=60) == 3
        listener.shutdown()
    assert asked == []
    assert not (tmp_path / "mark").exists()
