"""OpenTelemetry spans for sending a task, run or topic message, for each attempt, and for each activation of a run.

Only a mesh connected with ``tracing=True`` creates them. An attempt starts a new trace that links to the sender's span,
because a task can wait for days. Names follow the semantic conventions for messaging.

``tracestate`` and ``baggage`` travel as ordinary headers, which agents of every release keep across retries.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Any, cast

from streammesh.errors import ConfigError
from streammesh.runs.run_store import Journal
from streammesh.runtime.guarded_call import single_error
from streammesh.runtime.task_control_exceptions import Defer, Refuse, Retry, Throttled
from streammesh.runtime.trace_context import export_trace, import_trace
from streammesh.tasks.handle import Task
from streammesh.tasks.queue import Tasks
from streammesh.wire.error_text import error_text
from streammesh.wire.lineage import lineage


class Spans:
    """Creates spans. Raises ConfigError if OpenTelemetry is not installed."""

    def __init__(self) -> None:
        try:
            from opentelemetry import context, trace
        except ImportError:
            raise ConfigError("tracing=True needs OpenTelemetry: pip install '/path/to/streammesh[otel]'") from None
        self._context, self._trace = context, trace
        self._tracer = trace.get_tracer("streammesh")

    @contextmanager
    def sending(self, name: str) -> Iterator[Any]:
        """Open the span in which tasks of a capability, or runs of a workflow, are sent."""
        with self._span("send", name, "PRODUCER") as span:
            flow, traceparent = lineage.get(), export_trace().get("traceparent")
            token = lineage.set(flow._replace(traceparent=traceparent)) if flow is not None and traceparent else None
            try:
                yield span
            finally:
                if token is not None:
                    lineage.reset(token)

    @contextmanager
    def publishing(self, name: str) -> Iterator[dict[str, str]]:
        """Open the span in which a message or auction is published, and yield the fields that carry its context."""
        with self.sending(name):
            yield _trace_fields(())

    def middleware(self, journal: Journal) -> Callable[[Any], AsyncIterator[None]]:
        """Return middleware that opens the span of each attempt and activation, with the sender's baggage."""

        async def traced(work: Any) -> AsyncIterator[None]:
            if work.kind == "step":
                yield
                return
            # A plain read of the baggage would split batches, as it does in the user's hooks.
            tracestate, baggage = work.tracestate, object.__getattribute__(work, "baggage")
            if work.kind == "run":
                tracestate, baggage = await cast(TracedJournal, journal).trace_headers(work.id)
            with self._receiving(work, tracestate, baggage):
                yield

        return traced

    @contextmanager
    def _receiving(self, work: Any, tracestate: str, baggage: str) -> Iterator[None]:
        operation, kind = ("run", "INTERNAL") if work.kind == "run" else ("process", "CONSUMER")
        remote = import_trace({"traceparent": work.traceparent, "tracestate": tracestate})
        sender = self._trace.get_current_span(remote).get_span_context()
        links = [self._trace.Link(sender)] if sender.is_valid else []
        attributes = {"messaging.message.id": work.id, "streammesh.attempt": work.attempt}
        # This context has no span, so the new span is the root of its own trace.
        token = self._context.attach(import_trace({"baggage": baggage}))
        try:
            with self._span(operation, work.name, kind, attributes, links):
                yield
        finally:
            self._context.detach(token)

    @contextmanager
    def _span(
        self, operation: str, name: str, kind: str, attributes: Mapping[str, Any] = {}, links: Sequence[Any] = ()
    ) -> Iterator[Any]:
        with self._tracer.start_as_current_span(
            f"{operation} {name}",
            kind=self._trace.SpanKind[kind],
            attributes={**_attributes(operation, name), **attributes},
            links=links,
            # The SDK would call str() on the error for both, and that may raise.
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except BaseException as error:
                self._record(span, error)
                raise

    def _record(self, span: Any, error: BaseException) -> None:
        if isinstance(control := single_error(error), Retry | Throttled | Defer | Refuse):
            # The task runs again later or elsewhere, and no failure is counted.
            span.set_attribute("streammesh.rescheduled", type(control).__qualname__)
            return
        span.set_attribute("error.type", type(error).__qualname__)
        if isinstance(error, Exception):
            span.set_status(self._trace.StatusCode.ERROR, error_text(error))
            with suppress(BaseException):
                span.record_exception(error)


def _trace_fields(present: Collection[Any]) -> dict[str, str]:
    """Return the record fields that carry the current trace context, except those that are already ``present``."""
    trace = export_trace()
    fields = {f"header.{name}": trace[name] for name in ("tracestate", "baggage") if name in trace}
    # Inside a handler, the lineage carries the traceparent.
    if "traceparent" in trace and lineage.get() is None:
        fields["traceparent"] = trace["traceparent"]
    return {name: value for name, value in fields.items() if name not in present}


def _attributes(operation: str, name: str) -> dict[str, str | int]:
    return {
        "messaging.system": "redis",
        "messaging.operation.name": operation,
        "messaging.operation.type": "send" if operation == "send" else "process",
        "messaging.destination.name": name,
    }


class TracedTasks(Tasks):
    """`Tasks` with a span around each enqueue call."""

    def __init__(self, spans: Spans, *parts: Any) -> None:
        super().__init__(*parts)
        self._spans = spans

    def _extra(self, *options: Any, **more: Any) -> tuple[Any, ...]:
        extra = super()._extra(*options, **more)
        return (*extra, *chain.from_iterable(_trace_fields(extra[::2]).items()))

    async def enqueue(self, capability: str, payload: Mapping[str, Any], **options: Any) -> Task[Any]:
        """Call `Tasks.enqueue` inside a span."""
        with self._spans.sending(capability) as span:
            # Empty headers disable the fast path, which would skip the trace fields.
            options["headers"] = options.get("headers") or {}
            task = await super().enqueue(capability, payload, **options)
            span.set_attribute("messaging.message.id", task.id)
            return task

    async def enqueue_many(self, capability: str, payloads: Any, **options: Any) -> Any:
        """Call `Tasks.enqueue_many` inside a single span."""
        with self._spans.sending(capability) as span:
            tasks = await super().enqueue_many(capability, payloads, **options)
            span.set_attribute("messaging.batch.message_count", len(tasks))
            return tasks


class TracedJournal(Journal):
    """`Journal` with a span around each run start."""

    def __init__(self, spans: Spans, *parts: Any) -> None:
        super().__init__(*parts)
        self._spans = spans

    async def start(self, workflow: str, input: Mapping[str, Any], **options: Any) -> tuple[bool, bool]:
        """Call `Journal.start` inside a span."""
        with self._spans.sending(workflow) as span:
            pairs = options.get("pairs") or {}
            options["pairs"] = {**pairs, **_trace_fields(pairs)}
            span.set_attribute("messaging.message.id", options["id"])
            return await super().start(workflow, input, **options)

    async def trace_headers(self, id: str) -> list[str]:
        """Return the tracestate and the baggage that a run was started with. A missing one is ""."""
        values = await self._store.command("HMGET", self._keys.run(id), "header.tracestate", "header.baggage")
        return [value or "" for value in values]
