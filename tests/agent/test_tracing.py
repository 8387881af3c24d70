"""With tracing=True, tasks and runs produce OpenTelemetry spans. Without it, no tracing code runs."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from streammesh import Agent, Mesh, Retry, Run, TaskContext, sync
from streammesh.agent.runs import execution_cache
from streammesh.errors import ConfigError, InvalidPayload, TaskDead
from streammesh.runs.run_store import Journal
from streammesh.tasks.queue import Tasks
from streammesh.testing import working
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually
from tests.support.serving import serving


@pytest.fixture(scope="module")
def spans() -> InMemorySpanExporter:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # Once in a process; other tests do not ask for spans.
    trace.set_tracer_provider(provider)
    return exporter


def storyteller() -> Agent:
    agent = Agent("storyteller")

    @agent.capability("tell")
    async def tell(ctx: TaskContext) -> str:
        await ctx.mesh.enqueue("listen", bad=True)
        return "once"

    @agent.capability("listen")
    def listen(bad: bool = False) -> None:
        if bad:
            raise OSError("too loud")

    @agent.workflow("evening")
    async def evening(run: Run) -> None:
        await run.call("listen")
        await run.signal("go on")

    return agent


async def test_producer_and_consumer_spans_are_linked(url: str, namespace: str, spans: InMemorySpanExporter) -> None:
    spans.clear()
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh:
        agent = storyteller()
        serving = asyncio.create_task(agent.serve(mesh))
        assert await mesh.call("tell", timeout=30) == "once"
        run = await mesh.start("evening", id="r-1")

        async def parked() -> bool:
            return (await mesh.journal.head("r-1")).state == "parked"

        await eventually(parked)
        await run.signal("go on")
        await run.result(30)
        await eventually(lambda: "process listen" in {one.name for one in spans.get_finished_spans()})
        agent.stop()
        await serving
    found: dict[str, list[ReadableSpan]] = {}
    for one in spans.get_finished_spans():
        found.setdefault(one.name, []).append(one)
    assert set(found) == {"send tell", "process tell", "send listen", "process listen", "send evening", "run evening"}

    def linked(name: str) -> set[int]:
        return {link.context.span_id for one in found[name] for link in one.links}

    (told,), (sent,), (listened,) = found["process tell"], found["send tell"], found["send listen"]
    assert (sent.kind, told.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    assert linked("process tell") == {sent.context.span_id}
    assert told.parent is None
    assert told.context.trace_id != sent.context.trace_id
    assert listened.parent is not None
    assert listened.parent.span_id == told.context.span_id
    assert listened.context.span_id in linked("process listen")
    assert linked("run evening") == {found["send evening"][0].context.span_id}
    assert len(found["run evening"]) >= 2, "one for each activation, and none while it waits"
    failed = next(one for one in found["process listen"] if not one.status.is_ok)
    assert (
        dict(failed.attributes or {}).items()
        >= {
            "messaging.system": "redis",
            "messaging.operation.name": "process",
            "messaging.destination.name": "listen",
            "streammesh.attempt": 1,
            "error.type": "OSError",
        }.items()
    )


async def test_no_tracing_wrappers_are_installed_by_default(url: str, namespace: str) -> None:
    """Not even a question whether there are spans."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        assert (mesh.spans, type(mesh.queue), type(mesh.journal)) == (None, Tasks, Journal)


def test_missing_opentelemetry_raises_config_error_with_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ConfigError, match=r"streammesh\[otel\]"):
        Mesh.connect(f"redis://{CLOSED}", tracing=True)
    monkeypatch.setenv("STREAMMESH_TRACING", "1")
    with pytest.raises(ConfigError, match=r"streammesh\[otel\]"):
        Mesh.connect(f"redis://{CLOSED}")


@pytest.mark.usefixtures("spans")
async def test_step_of_a_run_resumed_from_the_cache_does_not_reuse_the_previous_span(url: str, namespace: str) -> None:
    agent, replays = Agent("chat"), []

    @agent.workflow("chat")
    async def chat(run: Run) -> list[list[str]]:
        replays.append(run.id)
        before = [await run.step(read_trace) for _ in range(execution_cache.MIN_RECORDS)]
        await run.signal("reply")
        return [before[-1], await run.step(read_trace)]

    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, serving(mesh, agent):
        run = await mesh.start("chat")
        await eventually(lambda: agent.serving and agent.serving.parts.run_executor.services.cache.used)
        await run.signal("reply")
        before, after = await run.result(30)
    assert len(replays) == 1
    assert after[1] not in ("0", before[1])


class Wordless(Exception):
    def __str__(self) -> str:
        raise TypeError("no words")


@pytest.mark.usefixtures("spans")
async def test_tracing_preserves_the_type_of_a_handler_error_whose_str_raises(url: str, namespace: str) -> None:
    agent = Agent("mute")

    @agent.capability("fail")
    async def fail() -> None:
        raise Wordless

    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, working(mesh, agent):
        with pytest.raises(TaskDead) as raised:
            await mesh.call("fail", timeout=10)
    assert raised.value.error_type == "Wordless"


def read_trace() -> list[str]:
    span = trace.get_current_span().get_span_context()
    return [f"{span.trace_id:x}", f"{span.span_id:x}", str(baggage.get_baggage("tenant"))]


@contextmanager
def incoming_request() -> Iterator[None]:
    headers = {
        "traceparent": f"00-{'a' * 32}-{'b' * 16}-01",
        "tracestate": "vendor=7",
        "baggage": "tenant=acme",
    }
    token = context.attach(propagate.extract(headers))
    try:
        yield
    finally:
        context.detach(token)


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
async def test_trace_reaches_another_process(
    url: str, namespace: str, spans: InMemorySpanExporter, isolation: Any
) -> None:
    spans.clear()
    agent = Agent("printer")
    agent.capability("pdf", isolation=isolation)(read_trace)
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, working(mesh, agent):
        with incoming_request():
            first = await mesh.call("pdf", timeout=60)
        second = await mesh.call("pdf", timeout=60)
    attempts = [span.context for span in spans.get_finished_spans() if span.name == "process pdf"]
    assert [first[:2], second[:2]] == [[f"{span.trace_id:x}", f"{span.span_id:x}"] for span in attempts]
    assert (first[2], second[2]) == ("acme", "None")


async def test_tracestate_and_baggage_survive_retries_and_workflows(
    url: str, namespace: str, spans: InMemorySpanExporter
) -> None:
    spans.clear()
    agent = Agent("shop")

    @agent.capability("tenant")
    async def tenant(ctx: TaskContext) -> str:
        if ctx.attempt == 1:
            raise Retry(0)
        return read_trace()[2]

    @agent.workflow("child")
    async def child(run: Run) -> list[str]:
        own = await run.call("tenant", headers={"baggage": "tenant=other"})
        return [await run.call("tenant"), (await run.step(read_trace))[2], own]

    @agent.workflow("parent")
    async def parent(run: Run) -> Any:
        return await run.child("child")

    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, working(mesh, agent):
        with incoming_request():
            assert await mesh.call("tenant", timeout=30) == "acme"
            assert await mesh.call("tenant", headers={"baggage": "tenant=other"}, timeout=30) == "other"
            assert await (await mesh.start("parent")).result(30) == ["acme", "acme", "other"]
    consumers = [span for span in spans.get_finished_spans() if span.kind != SpanKind.PRODUCER]
    assert {span.name for span in consumers} == {"process tenant", "run parent", "run child"}
    assert {span.links[0].context.trace_state.to_header() for span in consumers} == {"vendor=7"}
    retried = [span for span in consumers if span.attributes.get("streammesh.rescheduled") == "Retry"]
    assert len(retried) == 4
    assert all(span.status.is_ok and "error.type" not in span.attributes for span in retried)


async def test_span_of_a_failed_enqueue_records_the_error_type(
    url: str, namespace: str, spans: InMemorySpanExporter
) -> None:
    spans.clear()
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh:
        with pytest.raises(InvalidPayload):
            await mesh.enqueue("tell", value=object())
    (span,) = spans.get_finished_spans()
    assert (span.status.is_ok, span.attributes["error.type"]) == (False, "InvalidPayload")


def test_a_sync_enqueue_has_a_span(url: str, namespace: str, spans: InMemorySpanExporter) -> None:
    spans.clear()
    with sync.Mesh.connect(url, namespace=namespace, tracing=True) as mesh:
        task = mesh.enqueue("listen")
    found = [(span.name, span.attributes["messaging.message.id"]) for span in spans.get_finished_spans()]
    assert found == [("send listen", task.id)]


@pytest.mark.parametrize("count", [1, 64])
async def test_work_of_a_topic_message_links_to_the_publishers_trace(
    url: str, namespace: str, spans: InMemorySpanExporter, count: int
) -> None:
    agent, seen, headers = Agent("shop"), list[Any](), {f"h{n}": "x" for n in range(count)}

    @agent.topic("orders")
    @agent.capability("bill")
    async def bill(ctx: TaskContext) -> None:
        seen.append((headers.items() <= ctx.headers.items(), baggage.get_baggage("tenant")))

    @agent.topic("orders")
    @agent.workflow("ship")
    async def ship(run: Run) -> None:
        seen.append((headers.items() <= run.headers.items(), run.headers.get("baggage", "").partition("=")[2] or None))

    spans.clear()
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, working(mesh, agent):
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        await mesh.publish("orders", {}, headers=headers)
        context.detach(token)
        await eventually(lambda: len(seen) == 2)
    found = {one.name: one for one in spans.get_finished_spans()}
    linked = [link.context.trace_id for name in ("process bill", "run ship") for link in found[name].links]
    assert linked == [found["send orders"].context.trace_id] * 2
    # The baggage gives way if there is no room for another header.
    assert seen == [(True, "acme" if count == 1 else None)] * 2
