"""Choose the outcome of an attempt that did not return a result, and log it."""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context, copy_context
from dataclasses import dataclass

from streammesh.agent.claiming.claimed_entry import StopReason, TaskClaim
from streammesh.agent.claiming.outcome import (
    Cancel,
    Dead,
    Delegate,
    Expire,
    Fail,
    Outcome,
    Rejection,
    Release,
    RetryLater,
    log_dead,
)
from streammesh.agent.tasks.attempt_services import AttemptServices
from streammesh.agent.tasks.refused_tasks import can_handle_timeout
from streammesh.agent.tasks.runners import seconds_since_first_attempt
from streammesh.errors import BoundaryError, ConfigError
from streammesh.handlers.handler import Handler
from streammesh.handlers.results import Unfit
from streammesh.handlers.retry_delay import next_delay
from streammesh.isolation.carried_errors import detail_of
from streammesh.isolation.process_pool import NOT_LOADED
from streammesh.runtime import task_control_exceptions as control
from streammesh.runtime.guarded_call import single_error
from streammesh.runtime.resource_use import NoTurn
from streammesh.runtime.root_causes import error_record
from streammesh.serialization.value_errors import caller_text
from streammesh.wire.durability import PRIMARY
from streammesh.wire.error_text import error_text, reason_text
from streammesh.wire.gateway_calls import CALL_HEADER, caller_line
from streammesh.wire.retention import TASK_RETENTION
from streammesh.wire.text_checks import truncated

#: About 300 years.
MAX_RETRY_DELAY_S = 10.0**10

_log = logging.getLogger("streammesh.agent")


def retention_ms(handler: Handler | None) -> int:
    """Return how long the record of a finished task is kept."""
    seconds = handler.retention if handler and handler.retention is not None else TASK_RETENTION
    return max(1, int(seconds * 1000))


@dataclass(frozen=True, slots=True)
class FailureOutcomes:
    """Maps the stop reason or the exception of one attempt to its outcome."""

    services: AttemptServices
    claim: TaskClaim
    handler: Handler | None
    started: float
    #: The context variables inside the middleware. Middleware may replace an exception, so a failure is logged only
    #: after it has exited. Logging in this context keeps the task's trace, log fields and error-reporting scope.
    middleware_context: Context | None

    def stopped(self, error: BaseException | None = None) -> Outcome:
        """Return the outcome of an attempt that was asked to stop. ``error`` shows where its code was."""
        claim, handler = self.claim, self.handler
        match claim.stopping:
            case StopReason.CANCEL:
                return Cancel("cancelled while running", retention_ms(handler))
            case StopReason.DEADLINE:
                return Expire("its deadline passed while it ran", retention_ms(handler))
            case StopReason.TIMEOUT if handler is not None:
                timeout = TimeoutError(
                    f"{claim.capability} took longer than {claim.attempt_timeout or handler.timeout:.3g} s"
                )
            case StopReason.CAN_HANDLE_TIMEOUT if handler is not None:
                timeout = TimeoutError(
                    f"can_handle of {claim.capability} took longer than {can_handle_timeout(handler):.3g} s"
                )
            case StopReason.RELEASE if claim.moves_to is not None:
                return Delegate(f"{self.services.agent_id} has no free turn", claim.moves_to, busy=True)
            case _:
                return Release()
        timeout.__cause__ = error
        return self.failed(timeout)

    async def raised(self, error: BaseException) -> Outcome:
        """Return the outcome for an exception of the handler, which may be a control exception such as `Retry`."""
        claim, refused = self.claim, self.services.refused
        match inner := single_error(error):
            case control.Reject() if claim.stopping in (StopReason.RELEASE, StopReason.CANCEL):
                # A bare `except` may have turned the cancellation into Reject.
                return self.stopped()
            case control.Reject():
                record = error_record(inner)
                return Rejection(record.error, retention_ms(self.handler), record.reason, record.cause_data)
            case control.Refuse() | control.Defer():
                return await refused.hand_on(claim, inner)
            case control.Retry() if inner.after <= MAX_RETRY_DELAY_S:
                moved = isinstance(inner, NoTurn) and await self.services.placement.to_replica(claim, str(inner))
                return moved or RetryLater(reason_text(inner.args[0]), int(inner.after * 1000))
            case control.Throttled() if inner.after <= MAX_RETRY_DELAY_S:
                # A missing replica must not fail the task. Its outcome confirms this write, too.
                key = claim.fields.get("key", "")
                if not await self.services.mesh.limits._close(inner.limit, inner.after, key, PRIMARY):
                    _log.warning(
                        "task=%s raised Throttled for %r, but the mesh has no such limit", claim.id, inner.limit
                    )
                return RetryLater(reason_text(inner.args[0]), int(inner.after * 1000))
            case BoundaryError():
                return self.dead(error_text(error), "boundary", error)
            case Unfit() if inner.reason == "invalid_payload":
                return await self.invalid_payload(reason_text(inner.args[0]), inner)
            case Unfit() if inner.reason == NOT_LOADED:
                message = reason_text(inner.args[0])
                return await refused.reassign(claim, message, anybody=True) or self.failed(ConfigError(message))
            case Unfit():
                return self.dead(reason_text(inner.args[0]), inner.reason)
            case _ if (kind := _feedback_class(inner)) and "~" in (claim.acts_as or claim.id) and not claim.stopping:
                # The tilde marks the ID of a run's task.
                return Rejection(reason_text(f"{kind}: {inner}"), retention_ms(self.handler), kind)
        return self.failed(error)

    async def invalid_payload(self, message: str, error: BaseException) -> Outcome:
        """Forward the task to an agent with a different signature, or make it a dead letter."""
        if reassigned := await self.services.refused.reassign(self.claim, message):
            return reassigned
        heading = caller_line(caller_text(error)) if CALL_HEADER in self.claim.fields else ""
        return self.dead(message, "invalid_payload", error.__cause__, heading)

    def failed(self, error: BaseException) -> Outcome:
        """Apply the retry policy to ``error``: return another attempt or a dead letter."""
        claim, handler, clock = self.claim, self.handler, self.services.clock
        if claim.over:
            return Release()
        if claim.stopping in (StopReason.CANCEL, StopReason.LOST, StopReason.RELEASE):
            # The error was raised while the handler unwound.
            return self.stopped()
        if claim.stopping and isinstance(error, asyncio.CancelledError):
            # The handler called `Task.uncancel` and then raised the cancellation.
            return self.stopped(error)
        if claim.deadline is not None and clock.now() >= claim.deadline:
            return Expire("its deadline passed while it ran", retention_ms(handler))
        message = error_text(error)
        try:
            elapsed_s = seconds_since_first_attempt(claim, self.started, clock)
            policy = handler.with_retries(claim.retry_limit).policy if handler else None
            delay = next_delay(policy, error, claim.failures, elapsed_s)
            if not isinstance(delay, str) and not 0 <= delay <= MAX_RETRY_DELAY_S:
                raise ValueError(f"invalid retry delay {delay}: expected 0 to {MAX_RETRY_DELAY_S:.0f} seconds")
        except BaseException as policy_error:
            policy_error.__cause__ = error
            message = f"the retry policy of {claim.capability} failed, {error_text(policy_error)}, on {message}"
            return self.dead(truncated(message), "retry_policy", policy_error)
        if isinstance(delay, str):
            return self.dead(message, delay, error)
        line = "agent=%s task=%s attempt=%d failed, again in %.3f s: %s"
        self._log_context().run(
            lambda: _log.info(line, self.services.agent_id, claim.id, claim.attempt, delay, message)
        )
        return Fail(message, int(delay * 1000), detail_of(error))

    def dead(self, message: str, reason: str, error: BaseException | None = None, heading: str = "") -> Outcome:
        """Log and return the dead letter, with the traceback of ``error`` if given. ``heading`` leads its detail."""
        claim = self.claim
        if claim.over:
            return Release()
        agent_id = self.services.agent_id
        self._log_context().run(log_dead, agent_id, claim.id, claim.capability, claim.attempt, reason, message, error)
        return Dead(message, reason, heading + (detail_of(error) if error is not None else ""))

    def _log_context(self) -> Context:
        return copy_context() if self.middleware_context is None else self.middleware_context


def _feedback_class(error: BaseException) -> str:
    """Name the class with which a Pydantic AI tool answers the model. A retry with the same payload would not help."""
    names = [kind.__name__ for kind in type(error).__mro__ if kind.__module__ == "pydantic_ai.exceptions"]
    return next((name for name in names if name in ("ModelRetry", "ToolFailed")), "")
