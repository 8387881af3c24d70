"""Reads RQ's queues, moves their jobs into the mesh, and reads RQ's cron files. Blocking, as RQ is."""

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

#: The list of the jobs that are being moved: after a crash `take` goes on from there.
LEAVING = "rq:streammesh:leaving:"


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """One queue: jobs that wait and jobs in each of RQ's registries, and its workers."""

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
    """One waiting job: its function and keyword arguments; or why it cannot become a task."""

    id: str
    function: str
    payload: Mapping[str, Any]
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Cron:
    """One job of a cron file, as a schedule; or why it cannot be one. ``every`` in seconds."""

    name: str
    function: str
    queue: str
    cron: str | None
    every: int | None
    payload: Mapping[str, Any]
    problem: str = ""


def numbers(client: Any) -> list[QueueCounts]:
    """Every queue that RQ knows, by name."""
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
        # RQ's own counts would clean up, and so change the queues that are only read here.
        started, scheduled, deferred, failed, finished = (int(client.zcard(registry.key)) for registry in registries)
        workers = Worker.count(connection=client, queue=queue)
        found.append(QueueCounts(queue.name, queue.count, started, scheduled, deferred, failed, finished, workers))
    return found


def waiting(client: Any, queue: str, *, trust_pickle: bool = False) -> list[WaitingJob]:
    """The jobs that wait in a queue, in their order; jobs that `take` had begun to move come first."""
    ids = [*client.lrange(LEAVING + queue, 0, -1)[::-1], *client.lrange(f"rq:queue:{queue}", 0, -1)]
    return [_found(client, id.decode(), trust_pickle=trust_pickle) for id in ids]


def take(
    client: Any, queue: str, enqueue: Callable[[WaitingJob], None], *, trust_pickle: bool = False
) -> Iterator[tuple[WaitingJob, bool]]:
    """Move every waiting job: remove it from RQ's queue in one step, then ``enqueue`` it (with the job's id), then
    delete it.

    Yields (job, whether it was moved). No worker of RQ can begin a job that is being moved; after a crash in between
    the next call goes on with it, and its id makes the task the same one. Jobs that cannot be moved stay in the queue.
    """
    home, leaving = f"rq:queue:{queue}", LEAVING + queue
    for _ in range(client.llen(leaving) + client.llen(home)):
        # Jobs whose move had begun come first; they stand at the right end, as RQ's next job stands at the left one.
        id = client.lindex(leaving, -1) or client.lmove(home, leaving, "LEFT", "LEFT")
        if id is None:
            return
        found = _found(client, id.decode(), trust_pickle=trust_pickle)
        if found.problem:
            # It goes to the end of the queue: each job is checked once.
            client.lmove(leaving, home, "RIGHT", "RIGHT")
            yield found, False
            continue
        try:
            enqueue(found)
        except (ConfigError, PayloadError, PayloadConflict) as error:
            # No task was made of it.
            client.lmove(leaving, home, "RIGHT", "RIGHT")
            yield replace(found, problem=str(error)), False
            continue
        client.delete(f"rq:job:{found.id}")
        client.lrem(leaving, 1, id)
        yield found, True


def _found(client: Any, id: str, *, trust_pickle: bool) -> WaitingJob:
    from rq.exceptions import DeserializationError, NoSuchJobError
    from rq.job import Job

    try:
        # RQ also fetches a pickled job without unpickling it, as long as only its id and status are read.
        job = Job.fetch(id, connection=client, serializer="json")
    except NoSuchJobError:
        return WaitingJob(id, "", {}, "its record is gone")
    try:
        function, args, kwargs = str(job.func_name), job.args, job.kwargs
    except (DeserializationError, UnicodeDecodeError, ValueError):
        if not trust_pickle:
            return WaitingJob(
                id, "", {}, "pickled: whoever wrote it could run anything here; --trust-pickle if that was you"
            )
        job = Job.fetch(id, connection=client, serializer="pickle")
        try:
            function, args, kwargs = str(job.func_name), job.args, job.kwargs
        except Exception as error:
            return WaitingJob(id, "", {}, f"cannot be read: {error}")
    if job.instance is not None:
        return WaitingJob(id, function, {}, "is a method of an object, which a task cannot have; let `rq worker` do it")
    if job.dependent_ids:
        return WaitingJob(id, function, {}, "other jobs of RQ depend on it; let `rq worker` do it, and drain again")
    if args:
        named = _named(function, list(args), kwargs)
        if named is None:
            return WaitingJob(
                id, function, kwargs, "has positional arguments, and its function cannot be imported to name them"
            )
        kwargs = named
    problem = _refusal(kwargs, id)
    return WaitingJob(id, function, {} if problem else kwargs, problem)


def _refusal(payload: Mapping[str, Any], id: str | None = None) -> str:
    """The words with which the mesh would refuse a task; '' where it takes it."""
    try:
        codec.encode(codec.fields_of(payload))
        if id is not None:
            check_id(id, "its id")
    except (InvalidName, PayloadError) as error:
        return str(error)
    return ""


def _named(function: str, args: list[Any], kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
    """All arguments by name, where the function can be imported here."""
    module, _, name = function.rpartition(".")
    try:
        return _bound(getattr(import_module(module), name), args, kwargs)
    except (ImportError, AttributeError, ValueError):
        return None


def capability_of(function: str) -> str:
    """The default name of a function's capability: the function's name in the characters that capabilities may have."""
    return re.sub(r"[^a-z0-9._-]", "-", function.lower())


def crons(file: Path) -> list[Cron]:
    """The jobs that a cron file of RQ registers by ``rq.cron.register``. The file is executed, as RQ does it. Raises
    ConfigError."""
    from rq.cron import CronScheduler

    if not file.is_file():
        raise ConfigError(f"there is no file {file}")
    scheduler = CronScheduler(connection=_Nowhere(), logging_level=logging.CRITICAL)  # type: ignore[arg-type]
    try:
        scheduler.load_config_from_file(str(file.resolve()))
    except Exception as error:
        raise ConfigError(f"{file} cannot be read as a cron file of RQ: {error}") from error
    found: list[Cron] = []
    for job in scheduler.get_jobs():
        name = base = capability_of(job.name)
        number = 1
        while name in {one.name for one in found}:
            number += 1
            name = f"{base}-{number}"
        payload: Mapping[str, Any] | None = job.kwargs
        if job.args:
            function = job.func
            payload = _bound(function, job.args, job.kwargs) if function else None
        problem = _refusal(payload) if payload is not None else "has positional arguments that cannot be named"
        kept = {} if problem else payload or {}
        found.append(Cron(name, job.func_name, job.queue_name, job.cron, job.interval, kept, problem))
    return found


def _bound(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
    """All arguments by name; None where the function has some without a name."""
    odd = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_KEYWORD)
    try:
        bound = signature_of(function).bind(*args, **kwargs)
    except (TypeError, ValueError):
        return None
    if any(parameter.kind in odd for parameter in bound.signature.parameters.values()):
        return None
    return dict(bound.arguments)


class _Nowhere:
    """Replaces the connection that RQ's scheduler wants; reading a file needs none."""

    connection_pool: Any = None
