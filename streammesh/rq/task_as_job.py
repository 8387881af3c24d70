"""The bridge that runs a task as an RQ job and returns the job's outcome.

The job ID is derived from the task ID, and RQ rejects duplicates. An agent that takes over the task after a crash
therefore waits for the existing job. Worker callbacks report when a job ends. The bridge also polls once a second,
because a killed work-horse runs no callback.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha1
from importlib.util import find_spec
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, InvalidPayload, RqJobFailed
from streammesh.handlers.context import TaskContext
from streammesh.handlers.results import Unfit
from streammesh.isolation.process_pool import unpacked
from streammesh.rq.done import RAISED
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.task_control_exceptions import Retry
from streammesh.serialization import codec
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail
from streammesh.store.sync_redis_client import blocking_client, is_passing
from streammesh.wire.option_checks import switch
from streammesh.wire.text_checks import is_text, plain

POLL_INTERVAL_S = 1.0
#: How often jobs orphaned by dead workers are marked as failed.
CLEANUP_INTERVAL_S = 15.0
#: A job that is about to start or finish is polled faster for a short time.
FAST_POLL_INTERVAL_S = 0.02
FAST_POLL_DURATION_S = 3.0
#: The delay before a task is retried if RQ's Redis could not accept its job.
DISPATCH_RETRY_S = 2.0
#: Seconds for which RQ keeps a finished job and its result.
RQ_RESULT_TTL = 86_400
#: The key in a job's meta that holds `Job.of`.
ORIGIN_KEY = "streammesh_of"
#: Cancellation reasons which mean that another agent continues the task.
REASSIGN_REASONS = {"release", "lost"}

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Job:
    """An RQ job to run. ``function`` is a dotted name, and ``timeout`` is in seconds.

    ``of`` identifies the task. It distinguishes this job from a job with the same ID from another mesh or earlier task.
    """

    id: str
    function: str
    queue: str
    timeout: float
    of: str = ""


def job_id(task: str, failures: int) -> str:
    """Return a valid RQ job ID for a task and its failure count.

    Attempts interrupted by an agent crash do not count as failures, so they share one job.
    """
    plain = re.sub(r"[^A-Za-z0-9_-]", "-", task)
    if plain != task:
        # The hash keeps IDs distinct if they differ only in replaced characters.
        plain = f"{plain[:96]}-{sha1(task.encode()).hexdigest()[:12]}"
    return f"{plain}-r{failures}" if failures else plain


class Bridge:
    """An agent's lazily opened connection to RQ, at ``url`` or on the mesh's own Redis.

    If the mesh's Redis is unavailable or full, calls wait indefinitely. If a separate Redis is, tasks are deferred.
    """

    def __init__(self, url: str | None = None) -> None:
        if url is not None and not is_text(url):
            raise ConfigError(
                f"invalid url= for RQ: expected a string such as redis://localhost:6379, got {type(url).__name__}"
            )
        self._url = url
        self._store: Store | None = None
        #: Whether RQ uses a separate URL, in which case the bridge owns a separate store.
        self.elsewhere = bool(url)
        self._client: Any = None
        self._stream = ""
        self._waiting: dict[str, tuple[Job, asyncio.Future[Any]]] = {}
        self._progress_callbacks: dict[str, dict[str, Callable[[], None]]] = {}
        #: The monotonic time until which each job is polled fast. RQ runs callbacks before it stores the outcome.
        self._ending: dict[str, float] = {}
        #: The same for cancelled jobs, because a worker that has just dequeued a job still starts it.
        self._stopping: dict[Job, float] = {}
        #: The queues that have already been logged as having no worker.
        self._unserved: set[str] = set()
        self._quiet_until = 0.0
        self._loops: list[asyncio.Task[None]] = []
        self._wakeup = asyncio.Event()
        self._opening = asyncio.Lock()

    async def run(
        self,
        mesh: Mesh,
        job: Job,
        payload: dict[str, Any],
        *,
        ends: Callable[[asyncio.CancelledError], bool],
        callbacks: bool = True,
        told: Mapping[str, Callable[[], None]] | None = None,
    ) -> Any:
        """Enqueue the job unless it already exists, wait for it to finish, and return its JSON result.

        An exception from the job is raised as a class with the same name and kind. Raises `RqJobFailed` if the job
        crashed, was stopped or disappeared.

        If this call is cancelled and ``ends(cancellation)`` is true, the job is cancelled or stopped. Otherwise it
        keeps running for the agent that takes over. ``told`` maps "began" and "returned" to callbacks, each called once
        when a private worker reports that state.
        """
        await self._open(mesh)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if told is not None:
            self._progress_callbacks[job.id] = dict(told)
        dispatch = unlisted(in_own_thread(partial(self._dispatch, job, payload, callbacks)))
        try:
            job = await self._dispatched(dispatch)
            # Poll only after dispatch, or the job would seem to be missing. It may have finished under another agent.
            self._waiting[job.id] = job, future
            self._wakeup.set()
            return await future
        except asyncio.CancelledError as cancelled:
            if ends(cancelled):
                await asyncio.shield(unlisted(self._cancel(dispatch)))
            raise
        finally:
            self._waiting.pop(job.id, None)
            self._progress_callbacks.pop(job.id, None)
            self._ending.pop(job.id, None)

    async def _dispatched(self, dispatch: Awaitable[Job]) -> Job:
        """Wait for dispatch. If RQ's Redis is unavailable, raise `Retry` to free the slot and allow cancellation."""
        try:
            return await asyncio.shield(dispatch)
        except Exception as error:
            if not is_passing(error):
                raise
            reason = f"RQ's Redis server cannot accept a job now: {error}"
            if time.monotonic() > self._quiet_until:
                self._quiet_until = time.monotonic() + CLEANUP_INTERVAL_S
                _log.warning("%s; its tasks will be retried", reason)
            raise Retry(DISPATCH_RETRY_S, reason) from None

    def tell(self, job: str, state: str) -> None:
        """Run the callback for a private worker's "began" or "returned" report."""
        if callback := self._progress_callbacks.get(job, {}).pop(state, None):
            callback()

    async def worker_of(self, job: Job) -> str | None:
        """Return the name of the job's worker, None if it was dequeued but has no worker, or ''. Never raises."""
        with contextlib.suppress(Exception):
            if job.id in self._waiting:
                return await in_own_thread(partial(self._worker_of, job))
        return ""

    async def _cancel(self, dispatch: Awaitable[Job]) -> None:
        """Wait for a job to be dispatched, then cancel or stop it."""
        job = await dispatch
        try:
            stopped = await in_own_thread(partial(self._stop, job))
        except Exception as error:
            if not is_passing(error):
                raise
            # `_reconcile` tries again when Redis is available.
            stopped = False
        if not stopped:
            self._stopping[job] = time.monotonic() + FAST_POLL_DURATION_S
            self._wakeup.set()

    async def _open(self, mesh: Mesh) -> None:
        async with self._opening:
            if self._loops:
                return
            url = self._url or mesh.url
            if url.startswith("memory://"):
                raise ConfigError(
                    "RQ needs a real server, but this mesh uses the in-memory backend (memory://); connect with an "
                    "embedded:// or redis:// URL"
                )
            self._client = blocking_client(url, patient=not self.elsewhere)
            self._store = Store(url, name=f"{mesh.store.name}:rq", patience=None) if self.elsewhere else mesh.store
            self._stream = mesh.keys.rq
            newest = await self._store.command("XREVRANGE", self._stream, "+", "-", "COUNT", 1)
            cursor = str(newest[0][0]) if newest else "0-0"
            self._loops = [
                unlisted(self._supervised(partial(self._listen, cursor))),
                unlisted(self._supervised(self._reconcile)),
            ]

    async def close(self) -> None:
        """Close the connections without stopping any jobs."""
        for loop in self._loops:
            loop.cancel()
        await asyncio.gather(*self._loops, return_exceptions=True)
        self._loops = []
        if self.elsewhere and self._store is not None:
            await self._store.close()
        if self._client is not None:
            await in_own_thread(self._client.close)

    # -- Detecting finished jobs

    async def _supervised(self, loop: Callable[[], Any]) -> None:
        while True:
            try:
                await loop()
            except Exception as error:
                _log.warning("the bridge to RQ was interrupted: %s", error)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _listen(self, cursor: str) -> None:
        assert self._store is not None
        tail = Tail(self._store, "rq", {self._stream: cursor})
        while True:
            for stream, entry, flat in await tail.next(1000):
                tail.cursors[stream] = entry
                report = dict(zip(flat[::2], flat[1::2], strict=True))
                if report.get("state") in ("began", "returned"):
                    self.tell(report.get("job", ""), report["state"])
                elif report.get("job") in self._waiting:
                    self._ending[report["job"]] = time.monotonic() + FAST_POLL_DURATION_S
                    self._wakeup.set()

    async def _reconcile(self) -> None:
        """Poll the awaited jobs once a second, and whenever a callback reports that one has ended."""
        next_clear = 0.0
        clock = asyncio.get_running_loop().time
        while True:
            soon = self._stopping or max(self._ending.values(), default=0.0) > time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(
                    FAST_POLL_INTERVAL_S if soon else POLL_INTERVAL_S if self._waiting else None
                ):
                    await self._wakeup.wait()
            self._wakeup.clear()
            for job, until in [*self._stopping.items()]:
                if await in_own_thread(partial(self._stop, job)) or time.monotonic() > until:
                    del self._stopping[job]
            jobs = [job for job, _ in self._waiting.values()]
            if not jobs:
                continue
            clear = clock() >= next_clear
            if clear:
                next_clear = clock() + CLEANUP_INTERVAL_S
            for id, outcome in (await in_own_thread(partial(self._outcomes, jobs, clear))).items():
                _, future = self._waiting.get(id, (None, None))
                if future is None or future.done():
                    continue
                if isinstance(outcome, BaseException):
                    future.set_exception(outcome)
                else:
                    future.set_result(outcome[0])

    # -- Blocking RQ calls, which run in a thread

    def _dispatch(self, job: Job, payload: dict[str, Any], callbacks: bool) -> Job:
        """Enqueue the job unless it already exists, and return it with its final ID.

        A new ID is used if the existing job belongs to other work, or ended by requesting another attempt (`Retry`).
        """
        from rq import Callback, Queue
        from rq.exceptions import DuplicateJobError
        from rq.job import Job as RqJob

        callback_args: dict[str, Any] = {}
        if callbacks:
            callback_args = {
                "on_success": Callback("streammesh.rq.done.succeeded"),
                "on_failure": Callback("streammesh.rq.done.failed"),
                "on_stopped": Callback("streammesh.rq.done.stopped"),
            }
        queue = Queue(job.queue, connection=self._client, serializer="json")
        alternate_id = f"{job.id}-{sha1(job.of.encode()).hexdigest()[:12]}"
        # A previous agent may have used the alternate ID because of a conflicting job that has since been deleted.
        if job.of and RqJob.exists(alternate_id, self._client):
            job = replace(job, id=alternate_id)
        base_id, number = job.id, 0
        while True:
            try:
                queue.enqueue_call(
                    job.function,
                    kwargs=payload,
                    timeout=max(1, round(job.timeout)),
                    job_id=job.id,
                    unique=True,
                    result_ttl=RQ_RESULT_TTL,
                    failure_ttl=RQ_RESULT_TTL,
                    meta={"streammesh": self._stream, ORIGIN_KEY: job.of},
                    description=job.function,
                    **callback_args,
                )
                return job
            except DuplicateJobError:
                (known,) = RqJob.fetch_many([job.id], connection=self._client, serializer="json")
                # Jobs from earlier releases have no origin. Jobs enqueued by the application itself have no stream.
                if known is not None and (
                    "streammesh" not in known.meta or known.meta.get(ORIGIN_KEY, job.of) != job.of
                ):
                    if base_id != alternate_id:
                        base_id, number, job = alternate_id, 0, replace(job, id=alternate_id)
                        continue
                elif known is None or known.meta.get(RAISED, {}).get("end", "raised") in ("raised", "reject"):
                    return job
            number += 1
            job = replace(job, id=f"{base_id}-n{number}")

    def _outcomes(self, jobs: list[Job], clear: bool) -> dict[str, BaseException | tuple[Any]]:
        """Return (result,) or an exception for each job that has ended, by job ID."""
        from rq.job import Job as RqJob
        from rq.registry import StartedJobRegistry

        if clear:
            # Fail the jobs of dead workers now. RQ's own workers do this only occasionally.
            for queue in {job.queue for job in jobs}:
                StartedJobRegistry(queue, connection=self._client, serializer="json").cleanup()
            self._warn_unserved({job.queue for job in jobs if job.of})
        found = RqJob.fetch_many([job.id for job in jobs], connection=self._client, serializer="json")
        outcomes: dict[str, BaseException | tuple[Any]] = {}
        for job, known in zip(jobs, found, strict=True):
            label = f"job {job.id} of RQ's queue {job.queue}"
            if known is None:
                outcomes[job.id] = RqJobFailed(f"{label} is gone: it was deleted, or its Redis server lost data")
                continue
            match str(known.get_status(refresh=False)).rpartition(".")[2].lower():
                case "finished":
                    outcomes[job.id] = self._result(known, label)
                case "failed":
                    outcomes[job.id] = _failure(known, label)
                case "stopped" | "canceled" as state:
                    outcomes[job.id] = RqJobFailed(f"{label} was {state}")
        return outcomes

    def _warn_unserved(self, queues: set[str]) -> None:
        """Warn about each queue that has no worker, once per outage."""
        from rq import Queue, Worker

        unserved = {name for name in queues if not Worker.count(queue=Queue(name, connection=self._client))}
        for queue in unserved - self._unserved:
            _log.warning(
                "RQ's queue %r has no worker: each of its tasks occupies a slot of this agent while it waits; "
                "check the queue name, or start a worker: rq worker -S json %s",
                queue,
                queue,
            )
        self._unserved = unserved

    def _worker_of(self, job: Job) -> str | None:
        from rq.job import Job as RqJob

        known = RqJob.fetch(job.id, connection=self._client, serializer="json")
        if known.is_queued:
            return None if known.get_position() is None else ""
        return (known.worker_name or "") if known.is_started else ""

    @staticmethod
    def _result(known: Any, label: str) -> Exception | tuple[Any]:
        from rq.defaults import UNSERIALIZABLE_RETURN_VALUE_PAYLOAD

        try:
            value = known.return_value()
            if value == UNSERIALIZABLE_RETURN_VALUE_PAYLOAD:
                raise InvalidPayload(
                    "the RQ worker could not store the job's result as plain JSON; return only strings, numbers, "
                    "lists and dicts"
                )
            # A private work-horse's result is nested JSON, in which escaping makes each quote four times as long.
            codec.encode(value, limit=5 * codec.MAX_BYTES, what="result")
        except Exception as error:
            return Unfit(f"the result of {label} cannot be read: {error}", "invalid_result")
        return (value,)

    def _stop(self, job: Job) -> bool:
        """Stop or cancel a job. Return False if it has not started, because a worker could still start it."""
        from rq.command import send_stop_job_command
        from rq.exceptions import InvalidJobOperation, NoSuchJobError
        from rq.job import Job as RqJob

        with contextlib.suppress(NoSuchJobError, InvalidJobOperation):
            known = RqJob.fetch(job.id, connection=self._client, serializer="json")
            # The state alone is unreliable, because `cancel` can overwrite it just as the job starts.
            if known.worker_name and (known.is_started or known.is_canceled):
                send_stop_job_command(self._client, job.id, serializer="json")
            elif not (known.is_finished or known.is_failed or known.is_stopped):
                if not known.is_canceled:
                    known.cancel()
                return False
        return True


def bridged(bridge: Bridge, function: str, queue: str, timeout: float, *, callbacks: bool) -> Callable[..., Any]:
    """Return a handler that runs ``function`` as an RQ job. Raises `ConfigError` for invalid options."""
    if find_spec("rq") is None:
        raise ConfigError("the rq package is not installed: pip install '/path/to/streammesh[rq]'")
    if not is_text(function) or not re.fullmatch(r"[A-Za-z_][\w.]*\.[A-Za-z_]\w*", function):
        raise ConfigError(f"RQ cannot import the function {function!r}; expected a dotted name such as reports.build")
    if not is_text(queue):
        raise ConfigError(f"invalid queue={queue!r:.80}: expected the name of an RQ queue")
    function, queue, callbacks = plain(function), plain(queue), switch(callbacks, "callbacks")
    if not timeout > 0:
        raise ConfigError(f"invalid timeout={timeout!r}: expected a positive number of seconds")

    async def run(streammesh_task: TaskContext, **payload: Any) -> Any:
        task = streammesh_task
        limit = timeout
        if task.deadline is not None:
            limit = max(1.0, min(limit, task.deadline / 1000 - time.time()))

        def ends(cancelled: asyncio.CancelledError) -> bool:
            """Return whether the task is cancelled or past its deadline, as opposed to being reassigned."""
            late = task.deadline is not None and time.time() * 1000 > task.deadline - 500
            return late or (task.cancel_requested and not set(cancelled.args) & REASSIGN_REASONS)

        # The enqueue time changes on a manual retry or when the ID is reused, but not on a takeover.
        enqueued = (await task.mesh.queue.record(task.id)).fields.get("enqueued_at")
        of = f"{task.mesh.namespace} {task.id} {enqueued} {task.failures}"
        job = Job(job_id(task.id, task.failures), function, queue, limit, of)
        return await bridge.run(task.mesh, job, payload, ends=ends, callbacks=callbacks)

    run.__doc__ = f"Runs {function} in RQ's queue {queue}."
    return run


def _failure(known: Any, label: str) -> BaseException:
    """Return the error of a failed job."""
    if (line := _last_line(known)).startswith("rq.exceptions.DeserializationError"):
        return RqJobFailed(
            f"{label} failed with DeserializationError, because its worker uses pickle. Give the bridge its own queue "
            "with queue=NAME, and its own worker: rq worker -S json NAME"
        )
    return _raised(known) or RqJobFailed(f"{label} failed: {line}")


def _raised(known: Any) -> BaseException | None:
    """Return the exception that the `failed` callback stored in the job, or None."""
    head = known.meta.get(RAISED)
    try:
        if isinstance(head, dict):
            unpacked(head, b"")
    except BaseException as error:
        # This includes stand-ins for SystemExit.
        return error
    return None


def _last_line(known: Any) -> str:
    """Return the last line of the job's traceback, which names the exception."""
    latest = known.latest_result()
    text = (latest.exc_string if latest is not None else "") or ""
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return lines[-1].strip() if lines else "RQ recorded no reason"
