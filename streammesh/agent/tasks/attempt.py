"""One attempt of a task: from its claim to the outcome that is settled."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import Any, cast

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.dead_letter_log import log_dead
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.outcome import (
    Cancel,
    Complete,
    Dead,
    Expire,
    Fail,
    Outcome,
    Reject,
    Release,
    RetryLater,
)
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.suspects import SUSPECT, Suspects
from streammesh.agent.tasks.chunk_writer import ChunkWriter
from streammesh.agent.tasks.cross_shard_limits import ForwardedTasks
from streammesh.agent.tasks.refused_tasks import RefusedTasks, patience
from streammesh.client.mesh import Mesh
from streammesh.errors import BoundaryError, ConfigError, MeshError, PayloadError
from streammesh.handlers.around import Around, Work
from streammesh.handlers.context import TaskContext
from streammesh.handlers.handler import Handler
from streammesh.handlers.lifespan import Resources
from streammesh.handlers.results import Unfit, written_result
from streammesh.handlers.retry_delay import next_delay
from streammesh.handlers.yielded_parts import generate, generate_async
from streammesh.isolation.carried_errors import detail_of
from streammesh.isolation.process_pool import NOT_LOADED, Workers, result_of_parts
from streammesh.rq.worker_pool import RqWorkers
from streammesh.runtime import task_control_exceptions
from streammesh.runtime.call_timeout import CallTimeout
from streammesh.runtime.guarded_call import Raised, end_of, in_thread, on_loop, single_error
from streammesh.wire.error_text import error_text, reason_text
from streammesh.wire.lineage import lineage
from streammesh.wire.reserved_entry_fields import HEADERS_TAKEN
from streammesh.wire.retention import TASK_RETENTION
from streammesh.wire.text_checks import truncated

__all__ = ["Attempt", "Shared"]

#: The longest wait, in seconds, until another attempt: some 300 years.
LONGEST_WAIT = 10.0**10
#: Options of a call that its entry shows, and that a caller may have meant as fields of the payload.
_OPTIONS = frozenset(("key", "cost"))

_Timer = asyncio.TimerHandle | CallTimeout

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Shared:
    """Shared by all attempts of one agent. ``report`` takes the progress of a handler; ``forwarded`` is None on a mesh
    with one shard; ``beside`` is as in `TaskContext`."""

    mesh: Mesh
    me: str
    handlers: Mapping[str, Handler]
    settler: Settler
    refused: RefusedTasks
    clock: ServerClock
    wakeup: MaintenanceWakeup
    resources: Resources
    around: Around
    threads: ThreadPoolExecutor
    workers: Workers
    horses: RqWorkers
    report: Callable[[TaskContext, Any], None]
    chunks: ChunkWriter
    loop: asyncio.AbstractEventLoop
    forwarded: ForwardedTasks | None
    beside: set[asyncio.Task[Any]]
    suspects: Suspects


class Attempt:
    """The attempt to do the task of one claim."""

    __slots__ = ("_began", "_claim", "_context", "_handler", "_shared", "_slots", "_thread")

    def __init__(self, shared: Shared, claim: TaskClaim) -> None:
        self._shared = shared
        self._claim = claim
        self._slots = shared.settler.slots
        self._handler = shared.handlers.get(claim.capability)
        self._began = time.monotonic()
        #: Where the handler can see it, or a thread has to know that it shall stop.
        self._context: TaskContext | None = None
        #: The handler's thread, where the code around it has stopped waiting for that.
        self._thread: Future[Any] | None = None

    async def work(self) -> None:
        """Do the task, and settle its outcome."""
        outcome: Outcome | None = None
        try:
            outcome = await self._outcome()
            if self._context is not None:
                if self._context.emitted:
                    await self._shared.chunks.finish(self._context)
                if self._context.spent:
                    await self._settle_tokens(self._context.spent)
            if self._thread is not None and not self._thread.done():
                self._claim.stopping = self._claim.stopping or "around"
                self._claim.on_give_up = partial(self.give_up, outcome)
                self._slots.give_up(self._claim)
                await end_of(self._thread)
        except (asyncio.CancelledError, GeneratorExit):
            self.asked_to_stop()
            raise
        except BaseException as error:
            # Not the handler's error: one of this agent, or an unexpected number. An attempt that is never settled
            # would run for ever.
            outcome = self._dead(error_text(error), "unperformable", error)
        finally:
            claim = self._claim
            over = self._slots.ended(claim)
            if over and (self._thread is None or self._thread.done()):
                said = "agent=%s task=%s its code has ended, after its attempt %d"
                _log.info(said, self._shared.me, claim.id, claim.attempt)
            elif not over and outcome is not None:
                self._settle(outcome)

    async def _settle_tokens(self, spent: Mapping[str, float]) -> None:
        """Let limits know how many tokens the attempt has used, where its handler has said so."""
        claim = self._claim
        for limit, tokens in spent.items():
            try:
                known = await self._shared.mesh.limits.spend(limit, claim.id, claim.attempt, tokens)
            except MeshError as error:
                _log.warning("task=%s: its tokens of %r were not counted: %s", claim.id, limit, error)
            else:
                if not known:
                    _log.warning("task=%s has used tokens of %r, which is no limit of the mesh", claim.id, limit)

    def give_up(self, outcome: Outcome | None = None) -> None:
        """The code of the attempt was asked to stop and goes on: the attempt ends without it."""
        claim = self._claim
        _log.warning(
            "agent=%s task=%s attempt=%d was asked to stop (%s), and its code goes on: it takes a slot until it ends",
            self._shared.me,
            claim.id,
            claim.attempt,
            claim.stopping,
        )
        self._settle(outcome or self._stopped())

    def _leave(self, thread: Future[Any]) -> bool:
        """Nobody waits for the handler's thread any more: it takes its slot until it ends."""
        if not self._claim.stopping:
            # By a time limit in the code around it, which has yet to say how the attempt ends.
            self._thread = thread
            self.asked_to_stop()
        return self._slots.give_up(self._claim)

    def asked_to_stop(self) -> None:
        """The handler's thread may check it; it is told where it waits for work on the loop."""
        if self._context is not None:
            self._context.cancel_requested = True
            for wait in self._context.waits:
                wait.cancel()

    def _settle(self, outcome: Outcome) -> None:
        self._claim.took = time.monotonic() - self._began
        if isinstance(outcome, Fail | RetryLater):
            self._shared.wakeup.within(outcome.wait / 1000)
        if self._claim.stopping != "lost":
            self._shared.settler.settle(self._claim, outcome)
        else:
            self._shared.settler.forget(self._claim)

    async def _outcome(self) -> Outcome:
        claim, refused = self._claim, self._shared.refused
        if claim.flaw:
            return self._dead(claim.flaw, "invalid_payload")
        if self._claim.stopping:
            # Between its claim and this first step: the handler need not begin.
            return self._stopped()
        suspects = self._shared.suspects
        try:
            try:
                if claim.deaths >= SUSPECT and not (self._handler and self._handler.slots):
                    # A batch has turns of its own.
                    await suspects.begin(claim)
                    suspects.limit(claim)
                if self._shared.forwarded is not None:
                    outcome = await self._shared.forwarded.outcome(claim, _keep(self._handler))
                    if outcome is not None:
                        return outcome
                if self._handler is None or claim.capability in refused:
                    await refused.ask(claim, self._handler, self._shared.threads)
                return await self._run()
            except Raised as raised:
                cause = raised.error
            finally:
                suspects.end(claim)
            return await self._raised(cause)
        except asyncio.CancelledError as error:
            if claim.stopping:
                return self._stopped(error)
            if self._slots.torn():
                # The lease runs out, and another agent takes over.
                raise
            return self._failed(Raised(error).error)

    def _stopped(self, error: BaseException | None = None) -> Outcome:
        """The outcome of an attempt that was asked to stop; ``error`` shows where its code was."""
        claim, handler = self._claim, self._handler
        match claim.stopping:
            case "cancel":
                return Cancel("cancelled while running", _keep(handler))
            case "deadline":
                return Expire("its deadline passed while it ran", _keep(handler))
            case "timeout" if handler is not None:
                late = TimeoutError(f"{claim.capability} took longer than {handler.timeout:.3g} s")
                late.__cause__ = error
                return self._failed(late)
            case "can_handle" if handler is not None:
                late = TimeoutError(f"can_handle of {claim.capability} took longer than {patience(handler):.3g} s")
                late.__cause__ = error
                return self._failed(late)
        return Release()

    async def _run(self) -> Outcome:
        """The outcome of an attempt whose code returns. Raises Raised where it raises."""
        claim, handler = self._claim, self._handler
        assert handler is not None
        arguments = claim.payload
        for name in handler.takes.allowed & _OPTIONS:
            if name in claim.fields and name not in arguments:
                _warn_of_option(claim.capability, name)
        if handler.isolation == "inline":
            # Else the thread or the process of the handler does it: to build the arguments may run the user's code.
            try:
                arguments = handler.bind(arguments)
            except PayloadError as error:
                return await self._misfit(str(error), error.__cause__)
        timers: list[_Timer] = []
        if claim.deadline is not None:
            left = (claim.deadline - self._shared.clock.now()) / 1000
            if left <= 0:
                before = "its next attempt" if claim.attempt > 1 else "it could start"
                return Expire(f"its deadline passed before {before}", _keep(handler))
            timers.append(self._shared.loop.call_later(left, self._slots.stop, claim, "deadline"))
        lineage.set(claim.lineage)
        given: dict[str, Any] = {}
        if handler.takes.context or handler.isolation == "thread" or handler.yields:
            context = self._make_context()
            if handler.takes.context:
                given[handler.takes.context] = context

        if handler.takes.injected:
            given |= self._shared.resources.arguments(handler)
        return await self._timed(handler, arguments, given, timers)

    async def _timed(
        self, handler: Handler, arguments: dict[str, Any], given: dict[str, Any], timers: list[_Timer]
    ) -> Outcome:
        """Call the handler within its timeout, and within the code around it. All ``timers`` end with it."""
        claim, loop, others = self._claim, self._shared.loop, len(timers)

        def begun(longer: float = 0.0) -> None:
            """The handler's time begins; or begins again, and is ``longer``, for what is left when it has returned."""
            if handler.timeout is not None:
                if len(timers) > others:
                    timers.pop().cancel()
                seconds = handler.timeout + longer
                # An `async def` that was held up has not done its work.
                timer = loop.call_later if handler.isolation == "inline" else partial(CallTimeout, loop)
                timers.append(timer(seconds, self._slots.stop, claim, "timeout"))

        def call() -> Awaitable[bytes]:
            if handler.apart and handler.timeout is not None:
                # The time for the code around it is over, and the start of a process is not the task's time.
                timers.pop().cancel()
            return self._call(handler, arguments, given, begun)

        async def batched() -> bytes:
            """A batch has a timer for its call; the code around each of its tasks has as long before, and after."""
            timers.pop().cancel()
            try:
                return await call()
            finally:
                begun()

        if self._shared.around or not handler.slots:
            begun()
        try:
            if self._shared.around:
                trace = claim.lineage.traceparent if claim.lineage else ""
                work = Work("task", claim.capability, claim.id, claim.attempt, trace)
                result = await self._shared.around.call(work, batched if handler.slots and handler.timeout else call)
            else:
                result = await call()
            return Complete(result, _keep(handler))
        finally:
            for timer in timers:
                timer.cancel()

    async def _raised(self, cause: BaseException) -> Outcome:
        """The outcome of an attempt whose code raised ``cause``, which may be a word to this agent."""
        word = single_error(cause)
        match word:
            case task_control_exceptions.Reject() if self._claim.stopping in ("release", "cancel"):
                # An `except` for all errors may have made it of the cancellation.
                return self._stopped()
            case task_control_exceptions.Reject():
                own = "" if type(word) is task_control_exceptions.Reject else type(word).__name__
                return Reject(reason_text(getattr(word, "reason", word)), _keep(self._handler), own)
            case task_control_exceptions.Refuse() | task_control_exceptions.Defer():
                return await self._shared.refused.hand_on(self._claim, word)
            case task_control_exceptions.Retry() if word.after <= LONGEST_WAIT:
                return RetryLater(reason_text(word.args[0]), int(word.after * 1000))
            case task_control_exceptions.Throttled() if word.after <= LONGEST_WAIT:
                if not await self._shared.mesh.limits.close(word.limit, word.after, self._claim.fields.get("key", "")):
                    _log.warning(
                        "task=%s is throttled by %r, which is no limit of the mesh", self._claim.id, word.limit
                    )
                return RetryLater(reason_text(word.args[0]), int(word.after * 1000))
            case BoundaryError():
                return self._dead(error_text(cause), "boundary", cause)
            case Unfit() if word.reason == "invalid_payload":
                return await self._misfit(reason_text(word.args[0]), word.__cause__)
            case Unfit() if word.reason == NOT_LOADED:
                said = reason_text(word.args[0])
                return await self._shared.refused.misfit(self._claim, said, anybody=True) or self._failed(
                    ConfigError(said)
                )
            case Unfit():
                return self._dead(reason_text(word.args[0]), word.reason)
        return self._failed(cause)

    async def _misfit(self, why: str, raised: BaseException | None) -> Outcome:
        """The outcome of a task whose payload the handler does not take; a constructor may have ``raised``."""
        return await self._shared.refused.misfit(self._claim, why) or self._dead(why, "invalid_payload", raised)

    async def _call(
        self, handler: Handler, arguments: dict[str, Any], given: dict[str, Any], begun: Callable[..., None]
    ) -> bytes:
        result = await self._answer(handler, arguments, given, begun)
        if self._claim.stopping:
            # It has swallowed its cancellation, and its result may be half of the work. Code around it, such as a
            # transaction, has to know that as well.
            raise asyncio.CancelledError("the code was asked to stop, and returned")
        return result

    async def _answer(
        self, handler: Handler, arguments: dict[str, Any], given: dict[str, Any], begun: Callable[..., None]
    ) -> bytes:
        """The result of the handler's function as JSON, wherever it runs. ``given`` has the arguments that are no part
        of the payload."""
        if handler.apart:
            try:
                return cast(bytes, await on_loop(self._elsewhere, handler, begun))
            finally:
                self._shared.workers.restore_log()
        if handler.isolation == "inline":
            if handler.yields:
                answer = await on_loop(generate_async, handler, self._context, arguments | given)
            else:
                answer = await on_loop(handler.function, **arguments, **given)
                if handler.slots:
                    # A batch writes its results itself.
                    return cast(bytes, answer)
        else:
            work = partial(_in_its_thread, handler, arguments, given, self._context)
            answer = await in_thread(work, self._shared.threads, self._leave)
            if not inspect.isawaitable(answer):
                return cast(bytes, answer)
            # Such as a wrapper around an async def.
            answer = await on_loop(lambda: answer)
        try:
            return written_result(handler.function, answer)
        except BaseException as error:
            raise Raised(error) from None

    async def _elsewhere(self, handler: Handler, begun: Callable[..., None]) -> Any:
        claim, age = self._claim, self._age()
        text = claim.fields.get("payload", "")
        if handler.isolation == "rq":
            return await self._shared.horses.run(handler, claim.id, claim.attempt, text, claim.failures, age, begun)
        parts = await self._shared.workers.run(
            handler, claim.id, text, claim.failures, age, begun, context=self._context
        )
        if handler.result is None:
            return parts
        return await in_thread(partial(result_of_parts, handler, parts), self._shared.threads)

    def _failed(self, error: BaseException) -> Outcome:
        """The outcome of a task whose code raised ``error``: another attempt, or a dead letter."""
        claim, handler = self._claim, self._handler
        if claim.over:
            return Release()
        if claim.stopping in ("cancel", "lost", "release"):
            # It was asked to stop, and raised this error on the way.
            return self._stopped()
        if claim.stopping and isinstance(error, asyncio.CancelledError):
            # It took back the cancellation (`Task.uncancel`), and then raised it.
            return self._stopped(error)
        if claim.deadline is not None and self._shared.clock.now() >= claim.deadline:
            return Expire("its deadline passed while it ran", _keep(handler))
        said = error_text(error)
        try:
            wait = next_delay(handler.policy, error, claim.failures, self._age()) if handler is not None else "failed"
            if not isinstance(wait, str) and not 0 <= wait <= LONGEST_WAIT:
                raise ValueError(f"it says to wait {wait} s")
        except BaseException as broken:
            broken.__cause__ = error
            why = f"the retry policy of {claim.capability} failed, {error_text(broken)}, on {said}"
            return self._dead(truncated(why), "retry_policy", broken)
        if isinstance(wait, str):
            return self._dead(said, wait, error)
        _log.info(
            "agent=%s task=%s attempt=%d failed, again in %.3f s: %s",
            self._shared.me,
            claim.id,
            claim.attempt,
            wait,
            said,
        )
        return Fail(said, int(wait * 1000), detail_of(error))

    def _dead(self, said: str, reason: str, error: BaseException | None = None) -> Outcome:
        """The task is dead: the log says so, with the traceback where code raised ``error``."""
        claim = self._claim
        if claim.over:
            return Release()
        log_dead(self._shared.me, claim.id, claim.capability, claim.attempt, reason, said, error)
        return Dead(said, reason, detail_of(error) if error is not None else "")

    def _age(self) -> float:
        """Seconds since the first attempt began, for policies that stop after a delay."""
        here = time.monotonic() - self._began
        try:
            # It came with the entry, and anybody may have written that.
            first = datetime.fromisoformat(self._claim.fields["first_attempt_at"]).timestamp()
        except (KeyError, ValueError, OverflowError):
            return here
        return max(here, self._shared.clock.now() / 1000 - first)

    def _make_context(self) -> TaskContext:
        claim, line = self._claim, self._claim.lineage
        assert line is not None
        self._context = TaskContext(
            claim.id,
            claim.capability,
            claim.attempt,
            claim.failures,
            {name: value for name, value in claim.fields.items() if name not in HEADERS_TAKEN},
            None if claim.deadline is None else int(claim.deadline),
            line.correlation,
            self._shared.mesh,
            self._shared.loop,
            self._shared.report,
            self._shared.chunks,
            line,
            claim.fields.get("key", ""),
            claim.deaths,
            beside=self._shared.beside,
        )
        return self._context


def _in_its_thread(
    handler: Handler, payload: dict[str, Any], given: dict[str, Any], context: TaskContext | None
) -> bytes | Awaitable[Any]:
    """Build the arguments, call the function, and write its result as JSON, unless it has to be awaited. All of that
    may run the user's code, for as long as it likes. Raises what the function raises, and Unfit."""
    try:
        arguments = handler.bind(payload) | given
    except PayloadError as error:
        raise Unfit(str(error), "invalid_payload") from error.__cause__
    if handler.yields:
        assert context is not None
        return written_result(handler.function, generate(handler, context, arguments))
    answer = handler.function(**arguments)
    return answer if inspect.isawaitable(answer) else written_result(handler.function, answer)


@cache
def _warn_of_option(capability: str, name: str) -> None:
    _log.warning(
        "capability=%s got a task with the option %s=, and nothing for its parameter of that name; a field with such a "
        "name is given in a dict, as in call(…, {…})",
        capability,
        name,
    )


def _keep(handler: Handler | None) -> int:
    seconds = handler.retention if handler and handler.retention is not None else TASK_RETENTION
    return max(1, int(seconds * 1000))
