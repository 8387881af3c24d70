"""A task becomes a job of RQ, once, and the job's outcome becomes the task's.

The job's id is made of the task's, and RQ refuses a second job with the same id: an agent that takes over the task
after a crash finds the job and waits for it. The worker's callback reports the end of the job; the bridge also checks
once a second, because a killed work-horse calls nothing.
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

#: Seconds between two checks of the jobs that are waited for, and between two removals of jobs that dead workers left.
LOOK, CLEAR = 1.0, 15.0
#: Seconds between two checks of a job that is about to end or to begin, and for how long it is checked so often.
SOON, CLOSELY = 0.02, 3.0
#: Seconds after which a task comes again, where RQ's server could not take its job.
AWAY = 2.0
#: Seconds that an ended job and its result are kept by RQ.
RQ_RESULT_TTL = 86_400
#: The key of a job's meta that holds `Job.of`.
OF = "streammesh_of"
#: The cancellation of an attempt says one of these where its task goes on at another agent.
HANDED_ON = {"release", "lost"}

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Job:
    """A job to run: a function by its dotted name, a queue, the seconds that it may take. ``of`` tells the work
    apart from other work whose job has the same id: of another mesh, or of an earlier task."""

    id: str
    function: str
    queue: str
    timeout: float
    of: str = ""


def job_id(task: str, failures: int) -> str:
    """The id of the job of a task after so many failures, in the characters that RQ allows.

    Attempts that ended without an outcome (their agent died) share it: they wait for one job.
    """
    plain = re.sub(r"[^A-Za-z0-9_-]", "-", task)
    if plain != task:
        # Two tasks whose ids differ only in replaced characters still get two jobs.
        plain = f"{plain[:96]}-{sha1(task.encode()).hexdigest()[:12]}"
    return f"{plain}-r{failures}" if failures else plain


class Bridge:
    """The connection of one agent to the RQ at ``url`` (without one: at the mesh's own server). Opened by the first
    job. The mesh's own server may be away, or full, for any time; while another one is, tasks go back to wait."""

    def __init__(self, url: str | None = None) -> None:
        if url is not None and not is_text(url):
            raise ConfigError(f"url= of RQ is a {type(url).__name__}; expected a text, such as redis://localhost:6379")
        self._url = url
        self._store: Store | None = None
        #: Whether RQ has a URL of its own, and so this bridge a store of its own.
        self.elsewhere = bool(url)
        self._client: Any = None
        self._stream = ""
        self._waiting: dict[str, tuple[Job, asyncio.Future[Any]]] = {}
        self._told: dict[str, dict[str, Callable[[], None]]] = {}
        #: Job -> until when (monotonic) it is checked closely: RQ calls back before it stores the end of a job.
        self._ending: dict[str, float] = {}
        #: The same for cancelled jobs: a worker that has just taken one from its queue begins it all the same.
        self._stopping: dict[Job, float] = {}
        #: The queues of which the log has said that they have no worker.
        self._unserved: set[str] = set()
        self._quiet_until = 0.0
        self._loops: list[asyncio.Task[None]] = []
        self._look = asyncio.Event()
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
        """Dispatch the job unless it is there already, wait for its end, and return its result (any JSON).

        Raises the exception of its function (a class of the same name and kind), and RqJobFailed when it died, was
        stopped or is gone. When the wait is cancelled and ``ends(cancellation)``, the job is cancelled too, or stopped;
        else it goes on, for the agent that takes over the task. ``told`` has the functions to call, once each, when an
        agent's own worker says that the job's function ``began``, and that it has ``returned``.
        """
        await self._open(mesh)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if told is not None:
            self._told[job.id] = dict(told)
        dispatch = unlisted(in_own_thread(partial(self._dispatch, job, payload, callbacks)))
        try:
            job = await self._dispatched(dispatch)
            # Only now: a look for it before finds no job. It may have ended long ago, while another agent had the task.
            self._waiting[job.id] = job, future
            self._look.set()
            return await future
        except asyncio.CancelledError as cancelled:
            if ends(cancelled):
                await asyncio.shield(unlisted(self._cancel(dispatch)))
            raise
        finally:
            self._waiting.pop(job.id, None)
            self._told.pop(job.id, None)
            self._ending.pop(job.id, None)

    async def _dispatched(self, dispatch: Awaitable[Job]) -> Job:
        """The job, once it is in its queue. Raises Retry while RQ's server cannot serve: the task holds no slot
        meanwhile, and can be cancelled."""
        try:
            return await asyncio.shield(dispatch)
        except Exception as error:
            if not is_passing(error):
                raise
            said = f"the server of RQ cannot take a job now: {error}"
            if time.monotonic() > self._quiet_until:
                self._quiet_until = time.monotonic() + CLEAR
                _log.warning("%s; its tasks wait", said)
            raise Retry(AWAY, said) from None

    def tell(self, job: str, state: str) -> None:
        """An agent's own worker says that the function of a job ``began``, or has ``returned``."""
        self._told.get(job, {}).pop(state, _nothing)()

    async def worker_of(self, job: Job) -> str | None:
        """The name of the worker that does a job now; None where the job has left its queue, and names none; else ''.
        Raises nothing."""
        with contextlib.suppress(Exception):
            if job.id in self._waiting:
                return await in_own_thread(partial(self._worker_of, job))
        return ""

    async def _cancel(self, dispatch: Awaitable[Job]) -> None:
        """Cancel or stop a job, once it is in its queue."""
        job = await dispatch
        try:
            stopped = await in_own_thread(partial(self._stop, job))
        except Exception as error:
            if not is_passing(error):
                raise
            # As soon as the server is back.
            stopped = False
        if not stopped:
            self._stopping[job] = time.monotonic() + CLOSELY
            self._look.set()

    async def _open(self, mesh: Mesh) -> None:
        async with self._opening:
            if self._loops:
                return
            url = self._url or mesh.url
            if url.startswith("memory://"):
                raise ConfigError("RQ needs a real server, and this mesh is in memory; use embedded:// or redis://")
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
        """Close the connections; jobs go on."""
        for loop in self._loops:
            loop.cancel()
        await asyncio.gather(*self._loops, return_exceptions=True)
        self._loops = []
        if self.elsewhere and self._store is not None:
            await self._store.close()
        if self._client is not None:
            await in_own_thread(self._client.close)

    # -- noticing the end of jobs

    async def _supervised(self, loop: Callable[[], Any]) -> None:
        while True:
            try:
                await loop()
            except asyncio.CancelledError:
                raise
            except Exception as error:
                _log.warning("the bridge to RQ was interrupted: %s", error)
            await asyncio.sleep(LOOK)

    async def _listen(self, cursor: str) -> None:
        assert self._store is not None
        tail = Tail(self._store, "rq", {self._stream: cursor})
        while True:
            for stream, entry, flat in await tail.next(1000):
                tail.cursors[stream] = entry
                said = dict(zip(flat[::2], flat[1::2], strict=True))
                if said.get("state") in ("began", "returned"):
                    self.tell(said.get("job", ""), said["state"])
                elif said.get("job") in self._waiting:
                    self._ending[said["job"]] = time.monotonic() + CLOSELY
                    self._look.set()

    async def _reconcile(self) -> None:
        """Check the jobs that are waited for whenever one has ended, and once a second."""
        next_clear = 0.0
        clock = asyncio.get_running_loop().time
        while True:
            soon = self._stopping or max(self._ending.values(), default=0.0) > time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SOON if soon else LOOK if self._waiting else None):
                    await self._look.wait()
            self._look.clear()
            for job, until in [*self._stopping.items()]:
                if await in_own_thread(partial(self._stop, job)) or time.monotonic() > until:
                    del self._stopping[job]
            jobs = [job for job, _ in self._waiting.values()]
            if not jobs:
                continue
            clear = clock() >= next_clear
            if clear:
                next_clear = clock() + CLEAR
            for id, outcome in (await in_own_thread(partial(self._outcomes, jobs, clear))).items():
                _, future = self._waiting.get(id, (None, None))
                if future is None or future.done():
                    continue
                if isinstance(outcome, BaseException):
                    future.set_exception(outcome)
                else:
                    future.set_result(outcome[0])

    # -- in a thread, because RQ blocks

    def _dispatch(self, job: Job, payload: dict[str, Any], callbacks: bool) -> Job:
        """Enqueue the job unless it is there already; returns it. One that has asked for another attempt (a Retry, say)
        is over: then it is the next one, under another id; so it is where that job is of other work."""
        from rq import Callback, Queue
        from rq.exceptions import DuplicateJobError
        from rq.job import Job as RqJob

        told: dict[str, Any] = {}
        if callbacks:
            told = {
                "on_success": Callback("streammesh.rq.done.succeeded"),
                "on_failure": Callback("streammesh.rq.done.failed"),
                "on_stopped": Callback("streammesh.rq.done.stopped"),
            }
        queue = Queue(job.queue, connection=self._client, serializer="json")
        apart = f"{job.id}-{sha1(job.of.encode()).hexdigest()[:12]}"
        # The other job may be gone since an earlier agent went out of its way.
        if job.of and RqJob.exists(apart, self._client):
            job = replace(job, id=apart)
        first, number = job.id, 0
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
                    meta={"streammesh": self._stream, OF: job.of},
                    description=job.function,
                    **told,
                )
                return job
            except DuplicateJobError:
                (known,) = RqJob.fetch_many([job.id], connection=self._client, serializer="json")
                # Jobs of earlier releases do not say it; those of the application's own code have no stream.
                if known is not None and ("streammesh" not in known.meta or known.meta.get(OF, job.of) != job.of):
                    if first != apart:
                        first, number, job = apart, 0, replace(job, id=apart)
                        continue
                elif known is None or known.meta.get(RAISED, {}).get("end", "raised") in ("raised", "reject"):
                    return job
            number += 1
            job = replace(job, id=f"{first}-n{number}")

    def _outcomes(self, jobs: list[Job], clear: bool) -> dict[str, BaseException | tuple[Any]]:
        """Job id -> (result,) or the error, for those that have ended."""
        from rq.job import Job as RqJob
        from rq.registry import StartedJobRegistry

        if clear:
            # If the whole worker of a job died, the job becomes failed here; RQ's own workers do that only now and
            # then.
            for queue in {job.queue for job in jobs}:
                StartedJobRegistry(queue, connection=self._client, serializer="json").cleanup()
            self._name_unserved({job.queue for job in jobs if job.of})
        found = RqJob.fetch_many([job.id for job in jobs], connection=self._client, serializer="json")
        outcomes: dict[str, BaseException | tuple[Any]] = {}
        for job, known in zip(jobs, found, strict=True):
            where = f"job {job.id} of RQ's queue {job.queue}"
            if known is None:
                outcomes[job.id] = RqJobFailed(f"{where} is gone: somebody deleted it, or its server lost data")
                continue
            match str(known.get_status(refresh=False)).rpartition(".")[2].lower():
                case "finished":
                    outcomes[job.id] = self._result(known, where)
                case "failed":
                    outcomes[job.id] = _raised(known) or RqJobFailed(f"{where} failed: {_last_line(known)}")
                case "stopped" | "canceled" as state:
                    outcomes[job.id] = RqJobFailed(f"{where} was {state}")
        return outcomes

    def _name_unserved(self, queues: set[str]) -> None:
        """Log those of the queues that have no worker, once until they have one."""
        from rq import Queue, Worker

        unserved = {one for one in queues if not Worker.count(queue=Queue(one, connection=self._client))}
        for queue in unserved - self._unserved:
            _log.warning(
                "RQ's queue %r has no worker now: its tasks wait, and each takes a slot of this agent; check the name, "
                "or start one: rq worker -S json %s",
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
    def _result(known: Any, where: str) -> Exception | tuple[Any]:
        from rq.defaults import UNSERIALIZABLE_RETURN_VALUE_PAYLOAD

        try:
            value = known.return_value()
            if value == UNSERIALIZABLE_RETURN_VALUE_PAYLOAD:
                raise InvalidPayload("RQ's workers write results as plain JSON: text, numbers, lists and objects")
            # The result of a handler's own work-horse is wrapped in a frame: each quote is four times as long.
            codec.encode(value, limit=5 * codec.MAX_BYTES, what="result")
        except Exception as error:
            return Unfit(f"the result of {where} cannot be read: {error}", "invalid_result")
        return (value,)

    def _stop(self, job: Job) -> bool:
        """False where the job has not begun, so far."""
        from rq.command import send_stop_job_command
        from rq.exceptions import InvalidJobOperation, NoSuchJobError
        from rq.job import Job as RqJob

        with contextlib.suppress(NoSuchJobError, InvalidJobOperation):
            known = RqJob.fetch(job.id, connection=self._client, serializer="json")
            # Not by its state: `cancel` may have written over that of a job which began at that moment.
            if known.worker_name and (known.is_started or known.is_canceled):
                send_stop_job_command(self._client, job.id, serializer="json")
            elif not (known.is_finished or known.is_failed or known.is_stopped):
                if not known.is_canceled:
                    known.cancel()
                return False
        return True


def bridged(bridge: Bridge, function: str, queue: str, timeout: float, *, callbacks: bool) -> Callable[..., Any]:
    """A handler that runs its work in RQ. Raises ConfigError when RQ could not run it."""
    if find_spec("rq") is None:
        raise ConfigError("the bridge to RQ needs it: pip install '/path/to/streammesh[rq]'")
    if not is_text(function) or not re.fullmatch(r"[A-Za-z_][\w.]*\.[A-Za-z_]\w*", function):
        raise ConfigError(
            f"{function!r} is no function that RQ could import; expected a dotted name such as reports.build"
        )
    if not is_text(queue):
        raise ConfigError(f"queue={queue!r:.80} is not usable; expected the name of a queue of RQ")
    function, queue, callbacks = plain(function), plain(queue), switch(callbacks, "callbacks")
    if not timeout > 0:
        raise ConfigError(f"timeout={timeout!r} is not usable; expected seconds above 0")

    async def run(streammesh_task: TaskContext, **payload: Any) -> Any:
        task = streammesh_task
        limit = timeout
        if task.deadline is not None:
            limit = max(1.0, min(limit, task.deadline / 1000 - time.time()))

        def ends(cancelled: asyncio.CancelledError) -> bool:
            """Whether the task is cancelled, or past its deadline; else the agent only hands it on."""
            late = task.deadline is not None and time.time() * 1000 > task.deadline - 500
            return late or (task.cancel_requested and not set(cancelled.args) & HANDED_ON)

        # A task that is retried by hand, or whose id is used again, has another time; one that is taken over has not.
        enqueued = (await task.mesh.queue.record(task.id)).fields.get("enqueued_at")
        of = f"{task.mesh.namespace} {task.id} {enqueued} {task.failures}"
        job = Job(job_id(task.id, task.failures), function, queue, limit, of)
        return await bridge.run(task.mesh, job, payload, ends=ends, callbacks=callbacks)

    run.__doc__ = f"Runs {function} in RQ's queue {queue}."
    return run


def _raised(known: Any) -> BaseException | None:
    """The exception that a worker with streammesh has written into its job; None where there is none."""
    head = known.meta.get(RAISED)
    try:
        if isinstance(head, dict):
            unpacked(head, b"")
    except BaseException as error:
        # Such as one that stands for a SystemExit.
        return error
    return None


def _nothing() -> None:
    """For jobs that nobody waits for."""


def _last_line(known: Any) -> str:
    """The exception, without its traceback."""
    latest = known.latest_result()
    text = (latest.exc_string if latest is not None else "") or ""
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return lines[-1].strip() if lines else "RQ kept no reason"
