"""Spans for OpenTelemetry: for each task and run that is sent, each attempt, and each activation of a run.

Only a mesh that was connected with ``tracing=True`` has them; others never ask. The API of OpenTelemetry is enough: the
application says where spans go. An attempt begins a trace of its own, which is linked to the span that sent the task: a
task may wait for days, and no span does. The names are those of the semantic conventions for messaging.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from streammesh.errors import ConfigError
from streammesh.runs.run_store import Journal
from streammesh.tasks.handle import Task
from streammesh.tasks.queue import Tasks
from streammesh.wire.error_text import error_text
from streammesh.wire.lineage import lineage

__all__ = ["Spans", "TracedJournal", "TracedTasks"]


class Spans:
    """Makes the spans. Raises ConfigError where OpenTelemetry is not installed."""

    def __init__(self) -> None:
        try:
            from opentelemetry import context, trace
            from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
        except ImportError:
            raise ConfigError("tracing=True needs OpenTelemetry: pip install 'streammesh[otel]'") from None
        self._context, self._trace = context, trace
        self._propagator = TraceContextTextMapPropagator()
        self._tracer = trace.get_tracer("streammesh")

    @contextmanager
    def sending(self, name: str) -> Iterator[Any]:
        """The span in which tasks of a capability, or runs of a workflow, are sent; they take its trace along."""
        attributes = _attributes("send", name)
        with self._tracer.start_as_current_span(
            f"send {name}", kind=self._trace.SpanKind.PRODUCER, attributes=attributes
        ) as span:
            line, trace = lineage.get(), self.traceparent()
            token = lineage.set(line._replace(traceparent=trace)) if line is not None and trace else None
            try:
                yield span
            finally:
                if token is not None:
                    lineage.reset(token)

    def traceparent(self) -> str:
        """That of the current span; '' where nobody records it."""
        carrier: dict[str, str] = {}
        self._propagator.inject(carrier)
        return carrier.get("traceparent", "")

    async def around(self, work: Any) -> AsyncIterator[None]:
        """The span of an attempt or activation, as `Agent.around` wants it."""
        if work.kind == "step":
            yield
            return
        verb, kind = ("run", "INTERNAL") if work.kind == "run" else ("process", "CONSUMER")
        sent = self._trace.get_current_span(self._propagator.extract({"traceparent": work.traceparent}))
        links = [self._trace.Link(sent.get_span_context())] if sent.get_span_context().is_valid else []
        attributes = {
            **_attributes(verb, work.name),
            "messaging.message.id": work.id,
            "streammesh.attempt": work.attempt,
        }
        with self._tracer.start_as_current_span(
            f"{verb} {work.name}",
            context=self._context.Context(),
            kind=self._trace.SpanKind[kind],
            attributes=attributes,
            links=links,
            # The SDK would do both with the error's own `str`, and raise what that raises.
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield
            except BaseException as error:
                span.set_attribute("error.type", type(error).__qualname__)
                if isinstance(error, Exception):
                    span.set_status(self._trace.StatusCode.ERROR, error_text(error))
                    with suppress(BaseException):
                        span.record_exception(error)
                raise


def _attributes(verb: str, name: str) -> dict[str, str | int]:
    return {
        "messaging.system": "redis",
        "messaging.operation.name": verb,
        "messaging.operation.type": "send" if verb == "send" else "process",
        "messaging.destination.name": name,
    }


class TracedTasks(Tasks):
    """The tasks of a mesh, with a span for each call that sends some."""

    def __init__(self, spans: Spans, *parts: Any) -> None:
        super().__init__(*parts)
        self._spans = spans

    def _extra(self, *options: Any, **more: Any) -> tuple[Any, ...]:
        extra = super()._extra(*options, **more)
        trace = self._spans.traceparent() if lineage.get() is None else ""
        return (*extra, "traceparent", trace) if trace else extra

    async def enqueue(self, capability: str, payload: Mapping[str, Any], **options: Any) -> Task[Any]:
        """As `Tasks.enqueue`."""
        with self._spans.sending(capability) as span:
            # Without headers a task may go out with nothing but its payload.
            options["headers"] = options.get("headers") or {}
            task = await super().enqueue(capability, payload, **options)
            span.set_attribute("messaging.message.id", task.id)
            return task

    async def enqueue_many(self, capability: str, payloads: Any, **options: Any) -> Any:
        """As `Tasks.enqueue_many`: one span for all."""
        with self._spans.sending(capability) as span:
            tasks = await super().enqueue_many(capability, payloads, **options)
            span.set_attribute("messaging.batch.message_count", len(tasks))
            return tasks


class TracedJournal(Journal):
    """The runs of a mesh, with a span for each start."""

    def __init__(self, spans: Spans, *parts: Any) -> None:
        super().__init__(*parts)
        self._spans = spans

    async def start(self, workflow: str, input: Mapping[str, Any], **options: Any) -> tuple[bool, bool]:
        """As `Journal.start`."""
        with self._spans.sending(workflow) as span:
            trace = self._spans.traceparent() if lineage.get() is None else ""
            if trace:
                options["pairs"] = {**(options.get("pairs") or {}), "traceparent": trace}
            span.set_attribute("messaging.message.id", options["id"])
            return await super().start(workflow, input, **options)
