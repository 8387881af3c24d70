"""A backend for Django's task framework, and the agent that runs its tasks.

    TASKS = {"default": {"BACKEND": "streammesh.integrations.django.Backend"}}
    streammesh agent --app streammesh.integrations.django:agent

It uses ``django.tasks`` on Django 6 and later, and the ``django-tasks`` backport before that.
"""

from __future__ import annotations

import inspect
import logging
import random
import re
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from contextvars import copy_context
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from importlib import import_module
from typing import Any
from urllib.parse import parse_qs

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, close_old_connections, connections, reset_queries
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules

from streammesh import Agent, Defer, Mesh, Refuse, Reject, Retry, TaskContext, TaskRecord, TaskState, Throttled, Work
from streammesh.errors import (
    BoundaryError,
    ConfigError,
    InvalidName,
    MeshError,
    PayloadError,
    TaskNotFound,
    Unconfirmed,
)
from streammesh.integrations.django.on_commit import (
    GuardedTask,
    HeldTask,
    held_tasks,
    holds_guarded_task,
    open_transactions,
)
from streammesh.sql import Database, PendingMessage
from streammesh.sync import Mesh as SyncMesh

if django.VERSION >= (6, 0):
    from django.tasks import base, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.utils.json import normalize_json
else:
    from django_tasks import base, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.utils import normalize_json

__all__ = ["Backend", "close_connections", "create_agent"]

_log = logging.getLogger("streammesh.agent")
#: Option -> argument of `Database`.
_DATABASE_OPTIONS = {"MARKER_RETENTION": "retention", "KEEP_SENT": "keep_sent", "SCHEMA": "schema"}
_OPTIONS = (
    "URL",
    "NAMESPACE",
    "RETRIES",
    "RETENTION",
    "IMPORTS",
    "UNKNOWN_TASK_TIMEOUT",
    "ENQUEUE_ON_COMMIT",
    "PATIENCE",
    "DATABASE",
    *_DATABASE_OPTIONS,
)
#: Leaves room for several processes within PostgreSQL's default of 100 connections.
_DEFAULT_SLOTS = 8
_MAX_REOFFER_DELAY_S = 30.0
#: A refusal's reason carries the start of the wait. The time of the enqueue would count backlogs and delays too.
_UNKNOWN_SINCE = re.compile(r"no agent has accepted the task since ([\d-]{10}T[\d:.]{12}\+00:00)")
_STATUSES = {
    TaskState.QUEUED: "READY",
    TaskState.DELAYED: "READY",
    TaskState.RUNNING: "RUNNING",
    TaskState.SUCCEEDED: "SUCCESSFUL",
}
#: Reported for a task that failed without an exception from its function.
_STATE_ERRORS = {
    TaskState.FAILED: "streammesh.Reject",
    TaskState.CANCELLED: "streammesh.errors.TaskCancelled",
    TaskState.EXPIRED: "streammesh.errors.TaskExpired",
    TaskState.DEAD: "streammesh.errors.TaskDead",
}
_INVALID_RESULT = "streammesh.errors.PayloadError"
#: A task record has only the bare class name, so the full path travels as a note in the stored traceback.
_CLASS_NOTE = "exception class: "
#: The note ends a traceback. For an exception group, it is at the first level of indentation instead.
_CLASS_NOTE_LINE = re.compile(rf"^  \| {_CLASS_NOTE}(\S+)$|{_CLASS_NOTE}(\S+)\n?\Z", re.MULTILINE)
#: Function path -> task, for each task that a `Backend` has validated.
_declared: dict[str, Any] = {}


class Backend(BaseTaskBackend):  # type: ignore[misc]
    """Stores Django tasks in a mesh. Each queue is a capability.

    ``OPTIONS`` accepts ``URL``, ``NAMESPACE``, ``RETRIES``, ``RETENTION``, ``IMPORTS``, ``UNKNOWN_TASK_TIMEOUT``,
    ``ENQUEUE_ON_COMMIT``, ``PATIENCE``, ``DATABASE``, ``MARKER_RETENTION``, ``KEEP_SENT`` and ``SCHEMA``. Raises
    ``ImproperlyConfigured`` for any other option, and if ``QUEUES`` is empty.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := sorted(set(self.options) - set(_OPTIONS)):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]['OPTIONS'] has the unknown option {unknown[0]!r}; the valid options are "
                f"{', '.join(_OPTIONS)}"
            )
        if not self.queues:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]: QUEUES is empty; list the queues that agents should serve")
        prefix = "django" if alias == "default" else f"django.{alias}"
        #: Queue name -> capability name.
        self.capabilities = {queue: f"{prefix}.{queue}" for queue in sorted(self.queues)}
        self._database = _database_of(self)
        self._on_commit = self.options.get("ENQUEUE_ON_COMMIT")
        if self._on_commit not in (None, True, False):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]['OPTIONS']: invalid ENQUEUE_ON_COMMIT {self._on_commit!r}; expected True or False"
            )
        explicit = self.options.get("PATIENCE") is not None
        self._client_options = {"patience": _seconds(self, "PATIENCE")} if explicit else {}

    @property
    def _mesh(self) -> SyncMesh:
        return _client(self.options.get("URL"), self.options.get("NAMESPACE"), **self._client_options)

    def validate_task(self, task: Any) -> None:
        """Validate the task as Django does, and remember it so that an agent can find it by its path."""
        super().validate_task(task)
        _declared.setdefault(task.module_path, task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Enqueue the task and return its ``TaskResult``. Raises the errors of `Mesh.enqueue`."""
        self.validate_task(task)
        run_after = task.run_after and _aware(task.run_after)
        payload = {
            "task": task.module_path,
            "args": normalize_json(args),
            "kwargs": normalize_json(kwargs),
            "priority": task.priority,
            "run_after": run_after and run_after.isoformat(),
            "enqueued_at": _aware(timezone.now()).isoformat(),
        }
        capability = self.capabilities[task.queue_name]
        options: dict[str, Any] = {
            "at": run_after,
            "priority": "high" if task.priority > 0 else "low" if task.priority < 0 else "normal",
        }

        def announce(id: str, send: Callable[..., object] = signals.task_enqueued.send) -> Any:
            result = _task_result(task, id, payload)
            send(type(self), task_result=result)
            return result

        if self._database:
            return announce(self._database.outbox().enqueue(capability, payload, **options))
        guarded = self._on_commit is None
        if (guarded or self._on_commit) and (transactions := open_transactions(manual=not guarded)):
            if guarded and not any(map(holds_guarded_task, transactions)):
                # If Redis is down, full or without its replicas, fail while the transaction can still roll back.
                self._mesh.wait(lambda mesh: mesh.queue.check_accepting())
            # The commit may come after the caller has left `new_flow()` or a span.
            send = partial(copy_context().run, partial(self._mesh.enqueue, capability, payload, **options))

            def send_guarded(id: str) -> None:
                # After an error, Django would skip the other tasks of the committed transaction.
                try:
                    send(id=id)
                except Unconfirmed as error:
                    _log.error("task=%s (%s) is enqueued, but %s", id, task.module_path, error)
                announce(id, signals.task_enqueued.send_robust)

            held = (
                GuardedTask(capability, payload, transactions, send_guarded)
                if guarded
                else HeldTask(capability, payload, transactions, lambda id: announce(send(id=id).id))
            )
            return _task_result(task, held.id, payload)
        return announce(self._mesh.enqueue(capability, payload, **options).id)

    def get_result(self, result_id: str) -> Any:
        """Return the current ``TaskResult``. Raises ``TaskResultDoesNotExist``."""
        if (held := held_tasks.get(result_id)) and held.stays_held():
            return _task_result(self._task_of(result_id, held.capability, held.payload), result_id, held.payload)
        try:
            # A task moves from the outbox to Redis, so a search in this order cannot miss it.
            if self._database and (message := self._database.outbox().pending(result_id)):
                return _pending_result(self._task_of(result_id, message.name, message.payload), result_id, message)
            record = self._mesh.task(result_id).record()
        except (TaskNotFound, InvalidName):
            raise TaskResultDoesNotExist(result_id) from None
        payload = record.payload
        task = self._task_of(result_id, record.capability, payload)
        result = _task_result(
            task,
            result_id,
            payload,
            status=base.TaskResultStatus[_STATUSES.get(record.state, "FAILED")],
            started_at=_time(record.fields.get("first_attempt_at") or record.fields.get("started_at")),
            last_attempted_at=_time(record.fields.get("started_at")),
            finished_at=_time(record.fields.get("finished_at")) if record.state.final else None,
            errors=_errors(record),
            worker_ids=_worker_ids(record.agent, record.attempt),
        )
        return _with_return_value(result, record.result)

    def _task_of(self, result_id: str, capability: str, payload: Any) -> Any:
        queue = next((queue for queue, name in self.capabilities.items() if name == capability), None)
        if queue is None:
            raise TaskResultDoesNotExist(
                f"task {result_id} does not belong to any queue of the backend {self.alias!r}; get the result from the "
                "backend that enqueued the task"
            )
        _import_tasks(self)
        try:
            return _find_task(payload, self.alias, queue)
        except LookupError as error:
            raise TaskResultDoesNotExist(f"{result_id}: {error}") from None


def create_agent(name: str = "django", *, queues: Collection[str] | None = None, **options: Any) -> Agent:
    """Set up Django, import its tasks, and return an agent for every `Backend` in ``settings.TASKS``.

    ``queues`` restricts the agent to those queues. The other options are those of `Agent`. By default, ``slots`` is 1
    if the default database is SQLite. Otherwise it is 8, or the size of a smaller connection pool.

    Raises ``ImproperlyConfigured`` if no backend uses streammesh, or if a queue is not in the settings.
    """
    if not apps.ready:
        django.setup()
    backends = [backend for backend in task_backends.all() if isinstance(backend, Backend)]
    if not backends:
        raise ImproperlyConfigured(f"no backend in settings.TASKS uses streammesh; set BACKEND to '{__name__}.Backend'")
    known = sorted({queue for backend in backends for queue in backend.queues})
    if queues is not None and (not queues or not set(queues) <= set(known)):
        raise ImproperlyConfigured(
            f"invalid queues={queues!r}; pass a list of queue names from settings.TASKS, which has: {known}"
        )
    agent = Agent(name, **{"slots": _default_slots(), **options})
    agent.around_thread(close_connections)
    served = [backend for backend in backends if queues is None or backend.queues & set(queues)]
    for backend in served:
        _import_tasks(backend)
        retries, retention = backend.options.get("RETRIES", 0), backend.options.get("RETENTION")
        for queue, capability in backend.capabilities.items():
            if queues is None or queue in queues:
                agent.capability(capability, retries=retries, retention=retention)(_handler(backend, queue, retries))

    @agent.lifespan
    async def check_settings(mesh: Mesh) -> AsyncIterator[None]:
        _warn_about_settings(mesh, served, agent.slots)
        yield

    for backend in _relaying_backends(backends, served):
        agent.lifespan(_relay_of(backend))
    return agent


def _warn_about_settings(mesh: Mesh, served: Sequence[Backend], slots: int) -> None:
    for backend in served:
        for option, actual, flag in (("URL", mesh.url, "--url"), ("NAMESPACE", mesh.namespace, "--namespace")):
            if backend.options.get(option) not in (None, actual):
                message = "the agent's %s differs from TASKS[%r], so it may get no tasks; pass the same with %s"
                _log.warning(message, option, backend.alias, flag)
    for alias, database in connections.settings.items():
        for problem in _database_problems(database, slots):
            _log.warning("DATABASES[%r] %s", alias, problem)


def __getattr__(name: str) -> Agent:
    # Created on first use, because Django imports this module while it loads the applications.
    if name != "agent":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    agent = globals()["agent"] = create_agent()
    return agent


def _database_of(backend: Backend) -> Database | None:
    """Return the database that holds the backend's outbox, or None if the backend enqueues directly."""
    where, alias = f"TASKS[{backend.alias!r}]['OPTIONS']", backend.options.get("DATABASE")
    if alias is None:
        return None
    if alias not in list(connections):
        raise ImproperlyConfigured(
            f"{where}: invalid DATABASE; expected an alias from settings.DATABASES, which has: {list(connections)}"
        )
    given = [option for option in _DATABASE_OPTIONS if backend.options.get(option) is not None]
    try:
        return Database(connections[alias], **{_DATABASE_OPTIONS[option]: backend.options[option] for option in given})
    except ConfigError as error:
        raise ImproperlyConfigured(f"{where}: check {' and '.join(['DATABASE', *given])}: {error}") from None


def _relaying_backends(backends: Sequence[Backend], served: Sequence[Backend]) -> list[Backend]:
    """Return one backend for each database whose outbox the agent relays. A relay sends the rows of all backends."""
    by_database = {backend.options["DATABASE"]: backend for backend in served if backend.options.get("DATABASE")}
    for backend in backends:
        other = by_database.get(backend.options.get("DATABASE"), backend)
        for option in ("URL", "NAMESPACE", *_DATABASE_OPTIONS):
            if backend.options.get(option) != other.options.get(option):
                raise ImproperlyConfigured(
                    f"TASKS[{backend.alias!r}] and TASKS[{other.alias!r}] share the outbox of one DATABASE, so they "
                    f"need the same {option}"
                )
    return list(by_database.values())


def _relay_of(backend: Backend) -> Callable[[Mesh], AsyncIterator[None]]:
    database = _database_of(backend)
    assert database is not None

    async def relay(mesh: Mesh) -> AsyncIterator[None]:
        if (namespace := backend.options.get("NAMESPACE")) not in (None, mesh.namespace):
            raise ConfigError(
                f"the agent would move the outbox of TASKS[{backend.alias!r}] to the wrong mesh, {mesh.namespace!r}; "
                f"pass --namespace {namespace}"
            )
        if (url := backend.options.get("URL")) and _database_address(url) != _database_address(mesh.url):
            raise ConfigError(
                f"the agent would move the outbox of TASKS[{backend.alias!r}] to the wrong Redis; pass --url with the "
                "host, port and database of the backend's URL option, or set STREAMMESH_REDIS_URL instead"
            )
        async with asynccontextmanager(database.relay)(mesh):
            yield

    return relay


def _database_address(url: str) -> tuple[str, list[str]]:
    """Return the parts of a Redis URL that select the data. An agent may have other credentials and options."""
    location, _, query = url.partition("://")[2].rpartition("@")[2].partition("?")
    return location.removesuffix("/").removesuffix("/0"), parse_qs(query).get("db", ["0"])


def close_connections(work: Work) -> Iterator[None]:
    """Close old database connections around each ``def`` handler and step, as Django does around a request.

    Register it with ``agent.around_thread(close_connections)``. The agent of `create_agent` already has it.
    """
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


def _default_slots() -> int:
    """Return a concurrency that the databases can take. Each running task uses its own connections."""
    if _is_sqlite(connections.settings[DEFAULT_DB_ALIAS]):
        return 1
    return min([_DEFAULT_SLOTS, *filter(None, map(_pool_size, connections.settings.values()))])


def _is_sqlite(database: Mapping[str, Any]) -> bool:
    return str(database["ENGINE"]).endswith(("sqlite3", "spatialite"))


def _pool_size(database: Mapping[str, Any]) -> int | None:
    """Return the size of a PostgreSQL connection pool, with the defaults of psycopg, or None without a pool."""
    if not (pool := database["OPTIONS"].get("pool")) or "oracle" in database["ENGINE"]:
        return None
    sizes = pool if isinstance(pool, Mapping) else {}
    return int(sizes.get("max_size") or sizes.get("min_size", 4))


def _database_problems(database: Mapping[str, Any], slots: int) -> Iterator[str]:
    if _is_sqlite(database):
        if slots > 1 and str(database["OPTIONS"].get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
            yield (
                f"is SQLite, so {slots} concurrent tasks that write may fail with 'database is locked'; pass "
                "--slots 1, or set 'transaction_mode': 'IMMEDIATE' in its OPTIONS"
            )
    elif database["CONN_MAX_AGE"] != 0 and not database["CONN_HEALTH_CHECKS"]:
        yield "has persistent connections, so each lost connection fails a task; set CONN_HEALTH_CHECKS to True"
    if (size := _pool_size(database)) and slots > size:
        yield (
            f"has a pool of {size} connections for {slots} concurrent tasks, so tasks may time out waiting for a "
            f"connection; pass --slots {size}, or raise the pool's max_size"
        )


def _handler(backend: Backend, queue: str, retries: int) -> Callable[..., Any]:
    sender, timeout = type(backend), _seconds(backend, "UNKNOWN_TASK_TIMEOUT", 3600)

    def send_finished(ctx: TaskContext, result: Any, value: Any = None, error_class: str = "") -> None:
        """Send ``task_finished`` with the outcome that the mesh will store. Report a failure in its except block."""
        errors = (
            [base.TaskError(exception_class_path=error_class, traceback=traceback.format_exc())] if error_class else []
        )
        if ctx.cancel_requested:
            # The agent discards the outcome. After a shutdown or a lost lease, another agent runs the task again.
            record = _own_record(ctx)
            if record is None or not (record.state is TaskState.CANCELLED or "cancel" in record.fields):
                return
            cancelled = _STATE_ERRORS[TaskState.CANCELLED]
            value, errors = None, [base.TaskError(exception_class_path=cancelled, traceback="cancelled while running")]
        status = base.TaskResultStatus.FAILED if errors else base.TaskResultStatus.SUCCESSFUL
        result = replace(result, status=status, finished_at=timezone.now(), errors=errors)
        signals.task_finished.send_robust(sender, task_result=_with_return_value(result, value))

    def run_django_task(ctx: TaskContext, **payload: Any) -> Any:
        try:
            task, now = _find_task(payload, backend.alias, queue), timezone.now()
        except LookupError as unknown:
            raise _refusal_or_failure(ctx, unknown, timeout) from None
        result = _task_result(
            task,
            ctx.id,
            payload,
            status=base.TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            worker_ids=_worker_ids(ctx.agent, ctx.attempt),
        )
        # A failing receiver must not make a task run twice.
        signals.task_started.send_robust(sender, task_result=result)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        try:
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:
            # The agent looks inside a group with one member, such as that of a TaskGroup.
            inner = error
            while isinstance(inner, BaseExceptionGroup) and len(inner.exceptions) == 1:
                inner = inner.exceptions[0]
            if isinstance(inner, Retry | Defer | Refuse | Throttled):
                raise
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            if isinstance(inner, Reject | BoundaryError) or ctx.failures >= retries or ctx.cancel_requested:
                send_finished(ctx, result, error_class=path)
            error.add_note(_CLASS_NOTE + path)
            raise
        try:
            ctx.check_result(value)
        except PayloadError:
            # Raising would run the task again. For the returned value, the agent makes a dead letter immediately.
            send_finished(ctx, result, error_class=_INVALID_RESULT)
        else:
            send_finished(ctx, result, value)
        return value

    return run_django_task


def _refusal_or_failure(ctx: TaskContext, unknown: LookupError, timeout: float) -> Exception:
    """Leave an unknown task to the agents of another release, until it has waited ``timeout`` seconds for them."""
    now, record = datetime.now(UTC), _own_record(ctx)
    earlier = _UNKNOWN_SINCE.search(record.error) if record else None
    since = datetime.fromisoformat(earlier[1]) if earlier else now
    waited = max(0.0, (now - since).total_seconds())
    reason = f"no agent has accepted the task since {since.isoformat(timespec='milliseconds')}: {unknown}"
    if waited >= timeout:
        failure = LookupError(reason)
        failure.add_note(f"{_CLASS_NOTE}builtins.LookupError")
        return failure
    if ctx.attempt == 1:
        _log.warning("task=%s waits up to %g s for another agent: %s", ctx.id, timeout, unknown)
    # Jitter spreads the offers. If all came together, an agent that refuses quickly would claim most of them again.
    return Refuse(reason, retry_after=min(1 + waited / 10, _MAX_REOFFER_DELAY_S) * random.uniform(0.5, 1))


def _own_record(ctx: TaskContext) -> TaskRecord | None:
    """Return the running task's record, or None if it cannot be read. An outage must not fail the task."""
    try:
        return ctx.run(ctx.mesh.task(ctx.id).record(large_values=False), timeout=10)
    except (MeshError, RuntimeError, TimeoutError):
        # After a shutdown, the thread may outlive the agent's event loop.
        return None


def _seconds(backend: Backend, option: str, default: float | None = None) -> float:
    given = backend.options.get(option, default)
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if type(seconds) not in (int, float) or not seconds >= 0:
        raise ImproperlyConfigured(
            f"TASKS[{backend.alias!r}]['OPTIONS']: invalid {option} {given!r}; expected 0 or more seconds, "
            "or a timedelta"
        )
    return float(seconds)


@cache
def _client(url: str | None, namespace: str | None, **options: Any) -> SyncMesh:
    """Return the process's client. Django creates a backend for each thread, and they share it."""
    return SyncMesh.connect(url, namespace=namespace, **options)


def _import_tasks(backend: Backend) -> None:
    _import_once(tuple(backend.options.get("IMPORTS", ())))


@cache
def _import_once(modules: tuple[str, ...]) -> None:
    autodiscover_modules("tasks")
    for module in modules:
        import_module(module)


def _find_task(payload: Mapping[str, Any], alias: str, queue: str) -> Any:
    """Return the task that the payload names, without importing anything. Raises LookupError."""
    path = str(payload.get("task"))
    module, _, name = path.rpartition(".")
    # A task that was declared for another backend is not in `_declared`. Neither getattr nor isinstance is safe here,
    # because lazy modules and objects import when they are touched.
    task: Any = _declared.get(path) or inspect.getattr_static(sys.modules.get(module), name, None)
    if not issubclass(type(task), base.Task):
        raise LookupError(
            f"{path!r} is not a known task; define it in the tasks.py of an installed application, or add its module "
            f"to TASKS[{alias!r}]['OPTIONS']['IMPORTS']"
        )
    return task.using(
        backend=alias, queue_name=queue, priority=payload.get("priority"), run_after=_time(payload.get("run_after"))
    )


def _task_result(task: Any, id: str, payload: Mapping[str, Any], **progress: Any) -> Any:
    not_started = {
        "status": base.TaskResultStatus.READY,
        "started_at": None,
        "last_attempted_at": None,
        "finished_at": None,
        "errors": [],
        "worker_ids": [],
    }
    return base.TaskResult(
        task=task,
        id=id,
        backend=task.backend,
        args=payload.get("args", []),
        kwargs=payload.get("kwargs", {}),
        enqueued_at=_time(payload.get("enqueued_at")),
        **not_started | progress,
    )


def _pending_result(task: Any, id: str, message: PendingMessage) -> Any:
    if message.error is None:
        return _task_result(task, id, message.payload)
    error = base.TaskError(exception_class_path="streammesh.errors.MeshError", traceback=message.error)
    return _task_result(task, id, message.payload, status=base.TaskResultStatus.FAILED, errors=[error])


def _with_return_value(result: Any, value: Any) -> Any:
    # TaskResult is frozen and has no parameter for this. Django's own backends set it the same way.
    object.__setattr__(result, "_return_value", value)
    return result


def _errors(record: TaskRecord) -> list[Any]:
    """Return the latest error in a list. The record does not keep earlier errors."""
    if record.state is TaskState.DEAD and record.fields.get("reason") == "invalid_result":
        return [base.TaskError(exception_class_path=_INVALID_RESULT, traceback=record.error)]
    detail = record.fields.get("error_detail", "")
    paths = [in_group or last for in_group, last in _CLASS_NOTE_LINE.findall(detail)]
    if paths and (record.state is TaskState.DEAD or not record.state.final):
        return [base.TaskError(exception_class_path=paths[-1], traceback=detail)]
    if record.state in _STATE_ERRORS:
        return [base.TaskError(exception_class_path=_STATE_ERRORS[record.state], traceback=detail or record.error)]
    return []


def _worker_ids(agent: str, attempt: int) -> list[str]:
    """Return one entry per attempt, because Django counts them. Only the latest agent is known."""
    return [*[""] * (attempt - 1), agent] if attempt else []


def _aware(time: datetime) -> datetime:
    return time if timezone.is_aware(time) else time.replace(tzinfo=timezone.get_default_timezone())


def _time(text: str | None) -> datetime | None:
    if not text:
        return None
    time = datetime.fromisoformat(text)
    return time if settings.USE_TZ else time.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)
