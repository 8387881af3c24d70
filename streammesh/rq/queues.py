"""Blocking helpers that inspect RQ queues and move their jobs into the mesh."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from streammesh.errors import ConfigError, InvalidName, PayloadConflict, PayloadError
from streammesh.rq.job_conversion import Unconvertible, capability_options, check_features, find_function, payload_of
from streammesh.wire.names import check_id

#: The key prefix for jobs that are being moved. `take` resumes from this list after a crash.
LEAVING = "rq:streammesh:leaving:"
_CLAIM = "return redis.call('LREM', KEYS[1], 1, ARGV[1]) > 0 and redis.call('LPUSH', KEYS[2], ARGV[1])"
#: Returns a job to its place, which is behind the last job that stayed.
_PUT_BACK = """
if redis.call('LREM', KEYS[2], 1, ARGV[1]) > 0 and redis.call('LINSERT', KEYS[1], 'AFTER', ARGV[2], ARGV[1]) <= 0 then
  redis.call('LPUSH', KEYS[1], ARGV[1])
end
"""


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """The number of waiting jobs, jobs in each RQ registry, and workers for one queue."""

    queue: str
    waiting: int
    started: int
    scheduled: int
    deferred: int
    failed: int
    finished: int
    workers: int


@dataclass(frozen=True, slots=True)
class WaitingJob:
    """A queued RQ job. ``problem`` explains why it cannot become a task, if it cannot."""

    id: str
    function: str
    payload: Mapping[str, Any]
    problem: str = ""
    #: The arguments of ``agent.capability`` that keep the job's behavior.
    options: str = ""


def numbers(client: Any) -> list[QueueCounts]:
    """Return the counts for every RQ queue, sorted by name."""
    from rq import Queue, Worker

    found = []
    for queue in sorted(Queue.all(connection=client, serializer="json"), key=lambda queue: queue.name):
        registries = (
            queue.started_job_registry,
            queue.scheduled_job_registry,
            queue.deferred_job_registry,
            queue.failed_job_registry,
            queue.finished_job_registry,
        )
        # RQ's count methods also clean up the registries, and this function must be read-only.
        started, scheduled, deferred, failed, finished = (int(client.zcard(registry.key)) for registry in registries)
        workers = Worker.count(connection=client, queue=queue)
        found.append(QueueCounts(queue.name, queue.count, started, scheduled, deferred, failed, finished, workers))
    return found


def waiting(
    client: Any, queue: str, *, trust_pickle: bool = False, has_task: Callable[[str], bool] = lambda _: False
) -> list[WaitingJob]:
    """Return a queue's waiting jobs in order, starting with any that `take` has partly moved."""
    return [job for job, _ in _read_queue(client, queue, trust_pickle, has_task)]


def _read_queue(
    client: Any, queue: str, trust_pickle: bool, has_task: Callable[[str], bool]
) -> Iterator[tuple[WaitingJob, bool]]:
    """Yield each job, and whether an interrupted `take` has removed it from the queue."""
    interrupted, queued = client.lrange(LEAVING + queue, 0, -1)[::-1], client.lrange(f"rq:queue:{queue}", 0, -1)
    for id in interrupted:
        yield _read_job(client, id.decode(), trust_pickle=trust_pickle), True
    for id in queued:
        job = _read_job(client, id.decode(), trust_pickle=trust_pickle)
        if not job.problem and has_task(job.id):
            # RQ runs a reused ID again, but the mesh would drop the task as a duplicate.
            job = replace(job, problem="a task with its ID already exists; let RQ run it", options="")
        yield job, False


def not_yet_queued(client: Any, queue: str) -> dict[str, list[str]]:
    """Return the IDs of the jobs that RQ will add to the queue later, by registry."""
    return {
        registry: [id.decode() for id in client.zrange(f"rq:{registry}:{queue}", 0, -1)]
        for registry in ("scheduled", "deferred", "ready")
    }


def take(
    client: Any,
    queue: str,
    enqueue: Callable[[WaitingJob], None],
    *,
    trust_pickle: bool = False,
    has_task: Callable[[str], bool] = lambda _: False,
) -> Iterator[tuple[WaitingJob, bool]]:
    """Move every waiting job into the mesh, and yield (job, whether it was moved).

    Each job is checked in its queue, and then atomically removed, so that no RQ worker can start it. It is passed to
    ``enqueue`` and deleted. After a crash, the next call resumes the move, and the job's ID prevents a duplicate task.
    """
    source, leaving = f"rq:queue:{queue}", LEAVING + queue
    stayed = ""
    for found, interrupted in _read_queue(client, queue, trust_pickle, has_task):
        id = found.id
        if not interrupted:
            if found.problem:
                stayed = id
                yield found, False
                continue
            if not client.eval(_CLAIM, 2, source, leaving, id):
                # An RQ worker has taken it.
                continue
        if not found.problem:
            try:
                enqueue(found)
            except (ConfigError, PayloadError, PayloadConflict) as error:
                found = replace(found, problem=str(error))
        elif has_task(found.id):
            # The interrupted call had other options. Back in RQ, the job would run twice.
            found = replace(found, problem="")
        else:
            doubt = "an interrupted drain may have run it as a task whose record has expired"
            found = replace(found, problem=f"{found.problem} ({doubt})")
        if found.problem:
            client.eval(_PUT_BACK, 2, source, leaving, id, stayed)
            stayed = id
        else:
            client.pipeline().delete(f"rq:job:{found.id}").lrem(leaving, 1, id).execute()
        yield found, not found.problem


def _read_job(client: Any, id: str, *, trust_pickle: bool) -> WaitingJob:
    function = ""
    try:
        job, function = _load(client, id, trust_pickle)
        if job.instance is not None:
            raise Unconvertible("is a method of an object, which tasks do not support; use `rq worker`")
        if job.dependent_ids:
            raise Unconvertible("other RQ jobs depend on it; run it with `rq worker`, then drain again")
        check_features(job.to_dict(include_meta=False) | {"meta": job.meta})
        check_id(id, "its id")
        payload = payload_of(find_function(function), job.args, job.kwargs)
    except (Unconvertible, InvalidName) as error:
        return WaitingJob(id, function, {}, str(error))
    options = capability_options(job.timeout, job.retries_left, job.retry_intervals or ())
    return WaitingJob(id, function, payload, options=options)


def _load(client: Any, id: str, trust_pickle: bool) -> tuple[Any, str]:
    """Return a job and the name of its function. Raises `Unconvertible`."""
    from rq.exceptions import DeserializationError, NoSuchJobError
    from rq.job import Job

    for serializer in ("json", "pickle") if trust_pickle else ("json",):
        try:
            job = Job.fetch(id, connection=client, serializer=serializer)
            return job, str(job.func_name)
        except NoSuchJobError:
            raise Unconvertible("its record is gone") from None
        except (DeserializationError, ValueError) as error:
            if serializer == "pickle":
                cause = error.__cause__ or error
                raise Unconvertible(f"cannot be read: {type(cause).__name__}: {cause}") from None
    raise Unconvertible("pickled: loading it could run arbitrary code; pass --trust-pickle if you trust its source")


def capability_of(function: str) -> str:
    """Derive a valid capability name from a function's name."""
    return re.sub(r"[^a-z0-9._-]", "-", function.lower())
