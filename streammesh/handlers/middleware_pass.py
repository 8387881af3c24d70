"""One task's pass through the middleware of a batch.

A call runs in the context variables of its first task. They may hold a transaction, which that task's middleware
commits for the whole call. A separate pass for the call could wait forever for a connection that its own tasks hold.
"""

from __future__ import annotations

import decimal
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Any, cast

from streammesh.handlers.around import Around, Work
from streammesh.handlers.context import TaskContext
from streammesh.handlers.header_reads import HeaderReads, WatchedHeaders
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.task_control_exceptions import Retry
from streammesh.wire.error_text import error_text

#: Beyond this many attempts without a failure, a task shares the failure of its first task's middleware. Otherwise a
#: commit that always fails would repeat the call once for each attempt of each task.
MAX_FREE_ATTEMPTS = 3


class _WatchedWork(Work):
    """``baggage`` is also a header, and may name the tenant."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        if name == "baggage":
            self.headers.get(name)
        return super().__getattribute__(name)


class MiddlewarePass:
    """Runs a task inside its middleware. The reads of its headers go to ``reads``, if given."""

    def __init__(self, work: Work, reads: HeaderReads | None) -> None:
        self.headers = WatchedHeaders(work.headers, reads)
        self._work = _WatchedWork(
            work.kind, work.name, work.id, work.attempt, work.traceparent, work.tracestate, work.baggage, self.headers
        )
        #: Whether the middleware has set a context variable.
        self.has_state = False
        #: Set if other tasks wait for this pass to commit their call. Receives the pass's error, or None.
        self.on_exit: Callable[[BaseException | None], None] | None = None

    async def run(self, around: Around, inner: Callable[[], Awaitable[bytes]], inside: Callable[[], None]) -> bytes:
        """Work like `Around.call`. If other tasks wait for this pass, the middleware does not see this task's error."""
        outside = copy_context()

        async def task() -> bytes | Raised:
            self.has_state = _has_changed(outside)
            try:
                return await inner()
            except BaseException as error:
                if self.on_exit is not None and isinstance(error, Raised):
                    return error
                self.headers.reads = None
                raise

        try:
            outcome = await around.call(self._work, task, inside)
            if self.headers.conflict:
                raise Raised(Retry(reason=self.headers.conflict))
        except BaseException as error:
            self._exit(error)
            raise
        self._exit(None)
        try:
            if isinstance(outcome, Raised):
                raise outcome
            return cast(bytes, outcome)
        finally:
            # The error's traceback holds this frame.
            del outcome

    def _exit(self, error: BaseException | None) -> None:
        on_exit, self.on_exit, self.headers.reads = self.on_exit, None, None
        if on_exit is not None:
            on_exit(error)


def _has_changed(outside: Context) -> bool:
    """Return whether a context variable was set, other than the decimal context and the current span."""
    return any(
        outside.get(variable) is not value
        and not isinstance(value, decimal.Context)
        and not type(value).__module__.startswith("opentelemetry.")
        for variable, value in copy_context().items()
    )


def rolled_back(task: TaskContext, first: TaskContext, error: BaseException | None = None) -> Raised:
    """Return the outcome of ``task`` after the middleware of ``first`` was interrupted, or ended with ``error``."""
    reason = f"its batch ran inside the middleware of task {first.id}, which"
    if not isinstance(error, Raised):
        return Raised(Retry(reason=f"{reason} was stopped"))
    reason += f" raised {error_text(error.error)}"
    is_free = task.attempt - task.failures <= MAX_FREE_ATTEMPTS or isinstance(error.error, Retry)
    return Raised(Retry(reason=reason) if is_free else RuntimeError(reason))
