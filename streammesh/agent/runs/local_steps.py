"""Runs the local steps of workflows in the agent's process, and records their outcomes."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property, partial
from types import FrameType
from typing import Any

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.runs.step_backoffs import StepBackoffs
from streammesh.agent.runs.step_stream import StepStream
from streammesh.agent.tasks.chunk_writer import ChunkWriter
from streammesh.declarations.signature import written
from streammesh.errors import PayloadError
from streammesh.handlers.around import Around, Work
from streammesh.handlers.lifespan import BoundFunction
from streammesh.handlers.thread_hooks import call_with_hooks
from streammesh.runs.engine.code_location import end_of_traceback, inside
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.outbox import Effect, StepStart, step_emitter
from streammesh.runs.engine.recorded_errors import cause_fields, rejection_of
from streammesh.runs.engine.step_identity import identity_of, keyless_reason
from streammesh.runs.shown_input import shortened
from streammesh.runtime.argument_copies import Tables, copied
from streammesh.runtime.attempt_threads import threads_ended
from streammesh.runtime.encryption_keys import ciphers
from streammesh.runtime.give_way import give_way
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S, Raised, call_and_finish, finish_awaitable, on_loop
from streammesh.runtime.handler_threads import thread_pool
from streammesh.runtime.protected_tasks import listed, unlisted
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.runtime.thread_queue import ThreadQueue
from streammesh.serialization import codec
from streammesh.serialization.ciphertext import Encryption, key_ids_in
from streammesh.text.log_fields import current_fields
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.work_key import ENDED, WorkAttempt, current_work

#: After SLOT_WAIT_S, a step starts even if all slots are taken, because the steps in them may be waiting for its run.
THREADS, SLOT_WAIT_S = 256, 1.0
MAX_ABANDONED_THREADS = 100_000
#: How long the end of a failed run waits for its steps in threads.
THREAD_GRACE_S = 5.0
#: How long a compensation, or the next run under a limit, waits for a cancelled step that is still running.
FOLLOWER_GRACE_S = 30.0
#: A step stops being a suspect after this long. A step that runs for weeks meets crashes that it did not cause.
SUSPECTED_S = 3600.0
#: The same limit as in lua/lib/replies.lua.
MAX_TRACEBACK_CHARS = 1000
MAX_ERROR_DATA_BYTES = 256 * 1024

_STILL_RUNNING = "agent=%s run=%s a cancelled step is still running, and its result will be discarded"

_log = logging.getLogger("streammesh.agent")


class Threads:
    """The threads for sync steps. Runs take turns, so a run with thousands of steps does not starve others."""

    def __init__(self, me: str, slots: int) -> None:
        # Abandoned threads must not use up the pool.
        threads = max(slots, THREADS)
        self._pool = thread_pool(threads + MAX_ABANDONED_THREADS, f"{me}-step")
        self._slot_permits, self._thread_permits = _FairSemaphore(slots), _FairSemaphore(threads, one_per_run=True)

    @cached_property
    def _queue(self) -> ThreadQueue:
        return ThreadQueue(self._pool)

    async def call(
        self,
        run: str,
        work: Callable[[], Any],
        finish: Callable[[Any], Any] = lambda answer: answer,
        on_start: Callable[[], object] = lambda: None,
        on_abandon: Callable[[asyncio.Future[None]], bool] | None = None,
    ) -> Any:
        """Call ``work`` in a thread, calling ``on_start`` first. Raises Raised.

        ``finish`` is as in `call_function`, and ``on_abandon`` is like ``left`` in `ThreadQueue.call`.
        """
        slot_permits: _FairSemaphore | None = self._slot_permits
        if not self._slot_permits.try_acquire(run):
            try:
                async with asyncio.timeout(SLOT_WAIT_S):
                    await self._slot_permits.wait(run)
            except TimeoutError:
                slot_permits = None
        try:
            if not self._thread_permits.try_acquire(run):
                await self._thread_permits.wait(run)
            try:
                on_start()
                left = on_abandon or partial(_warn_abandoned, run)
                is_awaitable, result = await self._queue.call(partial(call_and_finish, finish, work), left)
                return await on_loop(finish_awaitable, finish, result) if is_awaitable else result
            finally:
                self._thread_permits.release(run)
        finally:
            if slot_permits is not None:
                slot_permits.release(run)

    def remove_limits(self) -> None:
        self._slot_permits.add_permits(MAX_ABANDONED_THREADS)
        self._thread_permits.add_permits(MAX_ABANDONED_THREADS)

    def close(self) -> None:
        """Shut down the pool. Running calls end with the process."""
        self._pool.shutdown(wait=False, cancel_futures=True)


class _FairSemaphore:
    """A semaphore that serves runs round-robin.

    With ``one_per_run``, a run that holds no permit gets one beyond ``count``, because another run may hold all permits
    for hours.
    """

    def __init__(self, count: int, *, one_per_run: bool = False) -> None:
        self._available = count
        self._one_per_run = one_per_run
        self._permits: dict[str, int] = {}
        #: The waiting steps of each run. The first run is served next.
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    def try_acquire(self, run: str) -> bool:
        """Take a permit if one is available now."""
        if self._available > 0 or self._is_owed(run):
            self._count(run, 1)
            return True
        return False

    async def wait(self, run: str) -> None:
        """Wait for a permit, after `try_acquire` has failed."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(run, deque()).append(turn)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                # The permit was granted just before the cancellation.
                self.release(run)
            raise

    def release(self, run: str) -> None:
        self._count(run, -1)
        if self._waiting:
            while run in self._waiting and self._is_owed(run):
                self._serve(run)
            self.add_permits(0)

    def add_permits(self, more: int) -> None:
        self._available += more
        while self._waiting and self._available > 0:
            self._serve(next(iter(self._waiting)))

    def _is_owed(self, run: str) -> bool:
        return self._one_per_run and run not in self._permits

    def _count(self, run: str, taken: int) -> None:
        self._available -= taken
        if held := self._permits.pop(run, 0) + taken:
            self._permits[run] = held

    def _serve(self, run: str) -> None:
        steps = self._waiting.pop(run)
        turn = steps.popleft()
        if steps:
            self._waiting[run] = steps
        if not turn.done():
            self._count(run, 1)
            turn.set_result(None)


@dataclass(eq=False, repr=False)
class LocalSteps:
    """The local steps of one execution.

    ``on_outcome`` is called when a step has an outcome.
    ``agent_cancelled`` returns whether the whole agent is being cancelled.
    ``limited`` means that the workflow has limits.
    """

    me: str
    execution: Execution
    claim: RunClaim
    threads: Threads
    namespace: str
    now: Callable[[], str]
    on_outcome: Callable[[], None]
    agent_cancelled: Callable[[], bool]
    around: Around
    #: Injects the values that lifespans yield into a function.
    inject: Callable[[Callable[..., Any]], Callable[..., Any]]
    chunks: ChunkWriter
    limited: bool

    def __post_init__(self) -> None:
        execution = self.execution
        self._id, self._outbox, self._cursor = execution.id, execution.outbox, execution.cursor
        self._commands, self._pending = execution.commands, execution.commands.pending
        self._tables = Tables()
        #: The running steps that the workflow awaits, by path.
        self.tasks: dict[str, asyncio.Task[None]] = {}
        #: With limits or a saga: the cancelled steps and their threads that are still running, each with its timeout.
        #: Only this activation knows of them, so the run must not end or leave the agent yet.
        self.stopping: dict[asyncio.Future[None], asyncio.TimerHandle] = {}
        #: The steps that wait for a thread, a turn or their next attempt.
        self._queued: dict[str, StepStart] = {}
        self._in_threads: set[str] = set()
        #: The paths of all steps that this agent has started.
        self._started_paths: list[str] = []
        #: The paths of the steps that have failed on this agent.
        self._failed: set[str] = set()
        #: The paths of the steps that may have crashed an earlier agent.
        self._suspected: set[str] = set()
        self._suspected_until = 0.0
        #: The paths of the library steps that a crashed agent may have started.
        self._interrupted: set[str] = set()
        #: Whether the run is leaving this agent, for a pause or drain.
        self.leaving = False

    @cached_property
    def _backoffs(self) -> StepBackoffs:
        return StepBackoffs(self._cursor, self.claim.backoffs, self.now)

    def unsaved_backoffs(self) -> str:
        """Return the failed attempts that the run's next agent has to know, or '' if none are new."""
        return self._backoffs.to_json(self._pending) if self.has_new_backoffs else ""

    @property
    def has_new_backoffs(self) -> bool:
        """Whether the run is leaving with failed attempts that are not stored."""
        return self.leaving and self._backoffs.changed

    @cached_property
    def _lineage(self) -> Lineage:
        hops, _, trace = self.claim.flow.partition(" ")
        flow = {"correlation": self._id, "hops": hops, "traceparent": trace}
        return Lineage.of(flow, self._id, self.me, self.claim.fields)

    @property
    def busy(self) -> bool:
        """Whether the workflow waits for a step that this agent has started."""
        return any(path in self._pending for path in self._started_paths)

    @property
    def uncommitted(self) -> bool:
        """Whether a step is running, or has an outcome in the outbox."""
        return bool(self.tasks) or any(record["what"] == "step" for record in self._outbox.records)

    def suspect_unfinished(self) -> None:
        """Suspect the oldest unfinished steps of having crashed the run's previous agent."""
        starts = self._outbox.starts
        self._suspected = {start.path for start in starts if start.after == starts[0].after}
        self._interrupted = {start.path for start in starts if start.library}
        self._suspected_until = time.monotonic() + SUSPECTED_S

    def suspected(self, records: list[Record]) -> bool:
        """Return whether all suspected steps are still running. If so, other commits do not count as progress."""
        paths = self._suspected
        if paths and (not paths <= self.tasks.keys() or any(record.get("path") in paths for record in records)):
            paths.clear()
        return bool(paths) and time.monotonic() < self._suspected_until

    def failures(self, records: list[Record]) -> list[Effect]:
        """Return the effect that counts the failed steps in a commit. A failure that a retry reuses does not count."""
        if not self._failed:
            return []
        count = sum(record["what"] == "step" and record["path"] in self._failed for record in records)
        return [Effect("failures", "", (count,))] if count else []

    def cancel_abandoned(self) -> None:
        """Cancel the steps that nothing awaits any more. A thread keeps running."""
        for path in self._outbox.take_given_up() & self.tasks.keys():
            self._stop(self.tasks.pop(path))
            if self._commands.tracker:
                self._commands.tracker.abandon(path)

    def take_back_queued(self) -> None:
        """From now on, leave waiting steps to the next agent. At-most-once steps count as started, and stay."""
        self.leaving = True
        for start in self._queued.values():
            self._take_back(start)

    def _take_back(self, start: StepStart) -> None:
        if not start.once and start.path in self.tasks:
            self._stop(self.tasks.pop(start.path))
            self._outbox.starts.append(start)

    async def _back_off(self, start: StepStart) -> None:
        """Wait for a step's next attempt."""
        self._queued[start.path] = start
        if self.leaving:
            self._take_back(start)
            self.on_outcome()
        await asyncio.sleep(self._backoffs.seconds_left(start))
        self._queued.pop(start.path, None)

    async def start_new(self) -> list[StepStart]:
        """Cancel abandoned steps, start new ones, and return those that must wait for the next commit.

        At-most-once steps must wait. So must all steps if the workflow knows the ID of a child that is still to start.
        """
        outbox = self._outbox
        if outbox.given_up:
            self.cancel_abandoned()
        starts = outbox.take_starts()
        self._started_paths += [start.path for start in starts]
        if outbox.effects and any(map(_starts_known_child, outbox.effects)):
            return starts
        await self._start_steps([start for start in starts if not start.once])
        return [start for start in starts if start.once]

    def start_single(self) -> None:
        """Do the work of `start_new` if the outbox holds only one step, which need not wait for a commit."""
        if Encryption.imported:
            self.check_keys()
        start = self._outbox.starts.pop()
        self._started_paths.append(start.path)
        self._start_step(start)

    def check_keys(self) -> None:
        """Raise MissingKey before a step starts that could not reveal its arguments, or encrypt its result."""
        for start in self._outbox.starts:
            needed = {*key_ids_in((start.args, start.kwargs))}
            if needed or (start.shape and start.shape.encrypted):
                ciphers(needed)

    async def start_deferred(self, starts: list[StepStart], *, committed: bool) -> None:
        """Start the steps that `start_new` returned if everything is ``committed``. Otherwise queue them again."""
        wanted = [start for start in starts if start.path not in self._outbox.given_up]
        if committed:
            await self._start_steps(wanted)
        else:
            self._outbox.starts[:0] = wanted

    def doubt_at_most_once(self, starts: list[StepStart]) -> list[StepStart]:
        """Record that the at-most-once steps are in doubt after Redis has lost writes, and return the other steps."""
        for start in starts:
            if start.once and start.path not in self._outbox.given_up:
                reason = (
                    f"step {start.name!r} at path {start.path!r} may have run before Redis lost its recent writes, and "
                    "may run at most once; its outcome is unknown"
                )
                self._outbox.step_done(start, None, {"error": reason, "doubt": True}, self.now())
                self.on_outcome()
        return [start for start in starts if not start.once]

    async def _start_steps(self, starts: list[StepStart]) -> None:
        since = 0.0
        for start in starts:
            since = await give_way(since) if since else time.monotonic()
            self._start_step(start)

    def _start_step(self, start: StepStart) -> None:
        on_done = partial(self._on_step_done, start)
        step = self.tasks[start.path] = unlisted(self._attempts(start, on_done))
        step.add_done_callback(on_done)

    def close(self) -> None:
        """Cancel all steps."""
        tasks, self.tasks = self.tasks, {}
        for step in tasks.values():
            self._stop(step)

    async def finish_threads(self) -> None:
        """Cancel all steps of a run that has failed, but give those in threads a moment to finish.

        A thread runs to its end in any case. Without its outcome in the journal, a retry would run the step again.
        """
        self._outbox.starts.clear()
        for path in self.tasks.keys() - self._in_threads:
            self._stop(self.tasks.pop(path))
        if self.tasks:
            await asyncio.wait(self.tasks.values(), timeout=THREAD_GRACE_S)
            self.close()

    def _entered_thread(self, path: str) -> None:
        self._queued.pop(path, None)
        self._in_threads.add(path)

    def _stop(self, step: asyncio.Task[None]) -> None:
        """Cancel a step without waiting for it."""
        step.cancel()
        listed(step)
        timer = step.get_loop().call_later(CANCEL_TIMEOUT_S, _log.warning, _STILL_RUNNING, self.me, self._id)
        step.add_done_callback(lambda _: timer.cancel())
        if self._has_follower:
            self._wait_for(step)

    @property
    def _has_follower(self) -> bool:
        """Whether a compensation or the next run has to wait for cancelled steps."""
        return self.limited or bool(self._commands.lifecycle.sagas)

    def _on_abandon(self, thread: asyncio.Future[None]) -> bool:
        return self._wait_for(thread) if self._has_follower else _warn_abandoned(self._id, thread)

    def _wait_for(self, work: asyncio.Future[None]) -> bool:
        """Add ``work`` to `stopping`. Return False, so that a cancelled step does not wait for its thread."""
        self.stopping[work] = work.get_loop().call_later(FOLLOWER_GRACE_S, self._stop_waiting_for, work)
        work.add_done_callback(self._stop_waiting_for)
        return False

    def _stop_waiting_for(self, work: asyncio.Future[None]) -> None:
        work.remove_done_callback(self._stop_waiting_for)
        if timer := self.stopping.pop(work, None):
            timer.cancel()
            self.on_outcome()
        if not work.done():
            message = "agent=%s run=%s a cancelled step is still running after %g s, and may overlap %s"
            follower = "a compensation" if self._commands.lifecycle.sagas else "the next run"
            _log.warning(message, self.me, self._id, FOLLOWER_GRACE_S, follower)

    def _on_step_done(self, start: StepStart, step: asyncio.Task[None]) -> None:
        self._queued.pop(start.path, None)
        self._in_threads.discard(start.path)
        if self.tasks.get(start.path) is step:
            del self.tasks[start.path]
            # Other code cancelled the task before it recorded an outcome, or an unexpected error ended it.
            fault = _unexpected_cancellation() if step.cancelled() else step.exception()
            if fault is not None and not self.agent_cancelled():
                # Record a failure, or the run would wait forever.
                details = self.me, self._id, start.path, error_text(fault)
                _log.error("agent=%s run=%s step %s failed: %s", *details, exc_info=exc_info(fault))
                self._failed.add(start.path)
                self._outbox.step_done(start, None, {"error": error_text(fault)}, self.now())
                self.on_outcome()

    async def _attempts(self, start: StepStart, on_done: Callable[[asyncio.Task[None]], None]) -> None:
        attempt, me = self._backoffs.failures(start) if start.retries else 0, asyncio.current_task()
        assert me is not None
        run, path = self._id, start.path
        stream = StepStream(self.chunks, run, self.claim.attempt, start)
        step_emitter.set((run, stream.emit))
        try:
            if start.library and start.library.tracker:
                start.library.tracker.begin(path)
            if path in self._interrupted:
                await stream.restart()
            start.enter()
            while True:
                attempt += 1
                lineage.set(self._lineage.of_step(f"{run}:{path}"))
                current_fields.set({**(current_fields.get() or {}), "step": path, "attempt": attempt})
                current_work.set(current := self._new_attempt(start))
                current.is_cancelled = lambda: self.tasks.get(path) is not me
                try:
                    if attempt > 1:
                        await self._back_off(start)
                    if self.around:
                        work = self._work(start, attempt)
                        result = await self.around.call(work, partial(self._call, start, attempt))
                    else:
                        result = await self._call(start, attempt)
                    if stream.used:
                        await stream.flush()
                    self._outbox.step_done(start, result, None, self.now())
                    break
                except (Exception, asyncio.CancelledError) as caught:
                    if self.tasks.get(path) is not me or self.agent_cancelled():
                        # The agent cancelled the step, so nothing awaits its outcome.
                        await threads_ended(current, lambda: me in self.stopping)
                        return
                    if await self._attempt_failed(start, stream, _error_of(me, caught), attempt):
                        break
                finally:
                    # The function would form a reference cycle through this task's context.
                    current.problem, current.is_cancelled = ENDED, None
        finally:
            stream.close()
        if self.tasks.get(path) is me:
            # Do the work of `_on_step_done` now, which saves a callback.
            me.remove_done_callback(on_done)
            del self.tasks[path]
            self._queued.pop(path, None)
            self._in_threads.discard(path)
        self.on_outcome()

    def _work(self, start: StepStart, attempt: int) -> Work:
        return Work("step", start.name, self._id, attempt, self.claim.traceparent, headers=self.claim.headers)

    def _new_attempt(self, start: StepStart) -> WorkAttempt:
        run, step = self._cursor.start, identity_of(start.name, start.fields)
        attempt = WorkAttempt()
        attempt.identity = self.namespace, "step", self._id, run.life, run.generation, *step
        attempt.function, attempt.claim = start.function, self.claim
        if "keyless" in start.fields:
            attempt.problem = keyless_reason(self._id, start.fields)
        return attempt

    async def _attempt_failed(self, start: StepStart, stream: StepStream, error: BaseException, attempt: int) -> bool:
        """Log a failed attempt. If it was the last one, record the failure and return True."""
        last = attempt > start.retries or isinstance(error, PayloadError | Reject)
        _log.log(
            logging.WARNING if last else logging.INFO,
            "agent=%s run=%s step %s failed%s: %s",
            self.me,
            self._id,
            start.path,
            "" if last else " and will be retried",
            error_text(error),
            exc_info=exc_info(error),
        )
        if stream.used:
            # An adapter retries a library step under a new path, so its failure voids its chunks too.
            await (stream.flush() if last and not start.library else stream.restart())
        if last:
            detail = end_of_traceback(error, MAX_TRACEBACK_CHARS)
            failure: Record = {"error": error_text(error), "attempts": attempt, "detail": detail}
            failure |= self._error_data(start, error) | rejection_of(error) | cause_fields(error)
            self._failed.add(start.path)
            self._outbox.step_done(start, None, failure, self.now())
        else:
            self._backoffs.add(start, attempt)
        return last

    def _error_data(self, start: StepStart, error: BaseException) -> Record:
        """Return the record field for a library step's ``error_data``. The failure is recorded even if that raises."""
        if start.library is None or start.library.error_data is None:
            return {}
        try:
            body = codec.encode(start.library.error_data(error), what="error data", limit=MAX_ERROR_DATA_BYTES)
        except Exception as fault:
            details = self.me, self._id, start.path, error_text(fault)
            _log.warning("agent=%s run=%s step %s is recorded without its error data: %s", *details)
            return {}
        return {} if body == b"null" else {"data": codec.decode_own(body)}

    def _record_input(self, start: StepStart, shown_input: Callable[[], Any]) -> None:
        """Add a library step's ``shown_input`` to its record. The step runs even if that raises."""
        try:
            if (shown := shortened(shown_input())) is not None:
                start.fields["shown"] = shown
        except Exception as fault:
            details = self.me, self._id, start.path, error_text(fault)
            _log.warning("agent=%s run=%s step %s is recorded without its input: %s", *details)

    def _call(self, start: StepStart, attempt: int) -> Awaitable[Any]:
        function, args, kwargs, plain = start.function, start.args, start.kwargs, start.plain
        if start.library:
            if start.library.shown_input is not None:
                self._record_input(start, start.library.shown_input)
            return on_loop(_as_json, start)
        if start.retries:
            function, args, kwargs = copied(function, args, kwargs, start.kept, self._tables, plain=plain is not None)
        if plain is None:
            function = self.inject(function)
            if isinstance(function, BoundFunction):
                return self._in_turn(
                    start, function, partial(self._call_function, start, attempt, function, args, kwargs)
                )
        return self._call_function(start, attempt, function, args, kwargs)

    async def _in_turn(self, start: StepStart, function: BoundFunction, call: Callable[[], Awaitable[Any]]) -> Any:
        self._queued[start.path] = start
        async with function.binding.use():
            self._queued.pop(start.path, None)
            return await call()

    def _call_function(
        self,
        start: StepStart,
        attempt: int,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Awaitable[Any]:
        plain = start.plain
        if not (plain.is_async if plain else inspect.iscoroutinefunction(function)):
            work = partial(function, *args, **kwargs)
            if self.around.thread_hooks:
                work = partial(call_with_hooks, self.around.thread_hooks, self._work(start, attempt), work)
            self._queued[start.path] = start
            on_start = partial(self._entered_thread, start.path)
            return self.threads.call(self._id, work, partial(_as_replayed, start), on_start, self._on_abandon)
        return on_loop(_answer, start, function, args, kwargs)


def _starts_known_child(effect: Effect) -> bool:
    """Return whether an effect starts a child that is detached, or has an input digest because it is named."""
    return effect.verb == "child" and any(effect.args[5:7])


def _warn_abandoned(run: str, _: object) -> bool:
    _log.warning("run=%s a cancelled step is still running; its thread is abandoned", run)
    return False


def blocking_step(frame: FrameType | None) -> tuple[str, str] | None:
    """Return the run and its line if ``frame`` is inside an ``async def`` step."""
    place = inside(frame)
    while frame is not None and frame.f_code is not LocalSteps._attempts.__code__:
        frame = frame.f_back
    return (frame.f_locals["run"], place) if frame is not None and place else None


async def _answer(start: StepStart, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return _as_replayed(start, await function(*args, **kwargs))


async def _as_json(start: StepStart) -> Any:
    """Await a library step's function, and return its result as a replay would read it."""
    body = codec.encode(await start.function(), what="result of the step", limit=codec.MAX_VALUE_BYTES)
    return codec.decode_own(body)


def _as_replayed(start: StepStart, result: Any) -> Any:
    """Return the result as a replay would read it. Raises PayloadError, or an error from the user's serializers."""
    if start.plain and start.shape is None and _is_own_json(result):
        return result
    return codec.decode_own(written(start.function, result, "result of the step", strict=True, shape=start.shape))


def _is_own_json(value: Any) -> bool:
    """Return whether ``value`` is immutable, and is certain to come back from JSON unchanged."""
    kind = type(value)
    if kind is str:
        return len(value) < codec.MAX_BYTES and bool(value.isascii())
    return value is None or kind is bool or (kind is int and value.bit_length() < 64)


def _error_of(step: asyncio.Task[Any], caught: BaseException) -> BaseException:
    """Return the error of a failed attempt."""
    if not isinstance(caught, asyncio.CancelledError):
        return caught.error if isinstance(caught, Raised) else caught
    # The code cancelled its own task, which still has to record the outcome.
    while step.cancelling():
        step.uncancel()
    return _unexpected_cancellation()


def _unexpected_cancellation() -> BaseException:
    return Raised(asyncio.CancelledError()).error
