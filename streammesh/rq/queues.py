"""Blocking helpers that inspect RQ queues, move their jobs into the mesh and read RQ cron files."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.errors import ConfigError, InvalidName, PayloadConflict, PayloadError
from streammesh.serialization import codec
from streammesh.wire.names import check_id

#: The key prefix for jobs that are being moved. `take` resumes from this list after a crash.
LEAVING = "rq:streammesh:leaving:"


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


@dataclass(frozen=True, slots=True)
class Cron:
    """A job from an RQ cron file. ``every`` is in seconds. ``problem`` explains why it cannot become a schedule."""

    name: str
    function: str
    queue: str
    cron: str | None
    every: int | None
    payload: Mapping[str, Any]
    problem: str = ""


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


def waiting(client: Any, queue: str, *, trust_pickle: bool = False) -> list[WaitingJob]:
    """Return a queue's waiting jobs in order, starting with any that `take` has partly moved."""
    ids = [*client.lrange(LEAVING + queue, 0, -1)[::-1], *client.lrange(f"rq:queue:{queue}", 0, -1)]
    return [_read_job(client, id.decode(), trust_pickle=trust_pickle) for id in ids]


def take(
    client: Any, queue: str, enqueue: Callable[[WaitingJob], None], *, trust_pickle: bool = False
) -> Iterator[tuple[WaitingJob, bool]]:
    """Move every waiting job into the mesh, and yield (job, whether it was moved).

    Each job is atomically removed from its queue, so that no RQ worker can start it. It is then passed to ``enqueue``
    and deleted. After a crash, the next call resumes the move, and the job's ID prevents a duplicate task. Jobs that
    cannot be moved stay in the queue.
    """
    source, leaving = f"rq:queue:{queue}", LEAVING + queue
    for _ in range(client.llen(leaving) + client.llen(source)):
        # Finish interrupted moves first. They are at the right end of `leaving`, and RQ's next job is at the left.
        id = client.lindex(leaving, -1) or client.lmove(source, leaving, "LEFT", "LEFT")
        if id is None:
            return
        found = _read_job(client, id.decode(), trust_pickle=trust_pickle)
        if found.problem:
            # Return it to the back of the queue, so that each job is checked once.
            client.lmove(leaving, source, "RIGHT", "RIGHT")
            yield found, False
            continue
        try:
            enqueue(found)
        except (ConfigError, PayloadError, PayloadConflict) as error:
            # No task was created, so the job can safely return to RQ.
            client.lmove(leaving, source, "RIGHT", "RIGHT")
            yield replace(found, problem=str(error)), False
            continue
        client.delete(f"rq:job:{found.id}")
        client.lrem(leaving, 1, id)
        yield found, True


def _read_job(client: Any, id: str, *, trust_pickle: bool) -> WaitingJob:
    from rq.exceptions import DeserializationError, NoSuchJobError
    from rq.job import Job

    try:
        # Fetching a pickled job does not unpickle it, as long as only its ID and status are read.
        job = Job.fetch(id, connection=client, serializer="json")
    except NoSuchJobError:
        return WaitingJob(id, "", {}, "its record is gone")
    try:
        function, args, kwargs = str(job.func_name), job.args, job.kwargs
    except (DeserializationError, UnicodeDecodeError, ValueError):
        if not trust_pickle:
            return WaitingJob(
                id, "", {}, "pickled: loading it could run arbitrary code; pass --trust-pickle if you trust its source"
            )
        job = Job.fetch(id, connection=client, serializer="pickle")
        try:
            function, args, kwargs = str(job.func_name), job.args, job.kwargs
        except Exception as error:
            return WaitingJob(id, "", {}, f"cannot be read: {error}")
    if job.instance is not None:
        return WaitingJob(id, function, {}, "is a method of an object, which tasks do not support; use `rq worker`")
    if job.dependent_ids:
        return WaitingJob(id, function, {}, "other RQ jobs depend on it; run it with `rq worker`, then drain again")
    if args:
        named = _import_and_bind(function, list(args), kwargs)
        if named is None:
            return WaitingJob(
                id, function, kwargs, "has positional arguments, and its function cannot be imported to name them"
            )
        kwargs = named
    problem = _validation_error(kwargs, id)
    return WaitingJob(id, function, {} if problem else kwargs, problem)


def _validation_error(payload: Mapping[str, Any], id: str | None = None) -> str:
    """Return the error that enqueueing this payload and ID would raise, or '' if they are valid."""
    try:
        codec.encode(codec.fields_of(payload))
        if id is not None:
            check_id(id, "its id")
    except (InvalidName, PayloadError) as error:
        return str(error)
    return ""


def _import_and_bind(function: str, args: list[Any], kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
    """Import a function by its dotted name and return its arguments as keywords, or None if that fails."""
    module, _, name = function.rpartition(".")
    try:
        return _bind_by_name(getattr(import_module(module), name), args, kwargs)
    except (ImportError, AttributeError, ValueError):
        return None


def capability_of(function: str) -> str:
    """Derive a valid capability name from a function's name."""
    return re.sub(r"[^a-z0-9._-]", "-", function.lower())


def crons(file: Path) -> list[Cron]:
    """Execute an RQ cron file and return the jobs that it registers with ``rq.cron.register``. Raises `ConfigError`."""
    from rq.cron import CronScheduler

    if not file.is_file():
        raise ConfigError(f"there is no file {file}; pass the path of an RQ cron file")
    scheduler = CronScheduler(connection=_NullConnection(), logging_level=logging.CRITICAL)  # type: ignore[arg-type]
    try:
        scheduler.load_config_from_file(str(file.resolve()))
    except Exception as error:
        raise ConfigError(f"{file} cannot be read as an RQ cron file: {error}") from error
    found: list[Cron] = []
    for job in scheduler.get_jobs():
        # Older versions of RQ do not name their cron jobs.
        name = base = capability_of(getattr(job, "name", job.func_name))
        number = 1
        while name in {cron.name for cron in found}:
            number += 1
            name = f"{base}-{number}"
        payload: Mapping[str, Any] | None = job.kwargs
        if job.args:
            function = job.func
            payload = _bind_by_name(function, job.args, job.kwargs) if function else None
        problem = _validation_error(payload) if payload is not None else "has positional arguments that cannot be named"
        kept = {} if problem else payload or {}
        found.append(Cron(name, job.func_name, job.queue_name, job.cron, job.interval, kept, problem))
    return found


def _bind_by_name(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any] | None:
    """Return all arguments as keywords, or None if they do not bind or the function has unnamed parameters."""
    unnamed_kinds = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_KEYWORD)
    try:
        bound = signature_of(function).bind(*args, **kwargs)
    except (TypeError, ValueError):
        return None
    if any(parameter.kind in unnamed_kinds for parameter in bound.signature.parameters.values()):
        return None
    return dict(bound.arguments)


class _NullConnection:
    """Stands in for the connection that RQ's scheduler requires but does not use to read a file."""

    connection_pool: Any = None
