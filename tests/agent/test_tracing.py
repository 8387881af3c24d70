"""With tracing=True the way of tasks and runs can be followed in OpenTelemetry; without it, nothing knows of it."""

from __future__ import annotations

import asyncio
import sys

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.errors import ConfigError, TaskDead
from streammesh.runs.run_store import Journal
from streammesh.tasks.queue import Tasks
from streammesh.testing import working
from tests.support.eventually import eventually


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


async def test_spans_are_linked_over_the_queue(url: str, namespace: str, spans: InMemorySpanExporter) -> None:
    spans.clear()
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh:
        agent = storyteller()
        serving = asyncio.create_task(agent.serve(mesh))
        assert await mesh.call("tell", timeout=20) == "once"
        run = await mesh.start("evening", id="r-1")

        async def parked() -> bool:
            return (await mesh.journal.head("r-1")).state == "parked"

        await eventually(parked)
        await run.signal("go on")
        await run.result(20)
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


async def test_nothing_is_in_the_way_unless_it_is_asked_for(url: str, namespace: str) -> None:
    """Not even a question whether there are spans."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        assert (mesh.spans, type(mesh.queue), type(mesh.journal)) == (None, Tasks, Journal)


def test_without_the_package_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ConfigError, match=r"streammesh\[otel\]"):
        Mesh.connect("redis://127.0.0.1:1", tracing=True)
    monkeypatch.setenv("STREAMMESH_TRACING", "1")
    with pytest.raises(ConfigError, match=r"streammesh\[otel\]"):
        Mesh.connect("redis://127.0.0.1:1")


class Wordless(Exception):
    def __str__(self) -> str:
        raise TypeError("no words")


@pytest.mark.usefixtures("spans")
async def test_a_span_replaces_no_error(url: str, namespace: str) -> None:
    agent = Agent("mute")

    @agent.capability("fail")
    async def fail() -> None:
        raise Wordless

    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh, working(mesh, agent):
        with pytest.raises(TaskDead) as raised:
            await mesh.call("fail", timeout=10)
    assert raised.value.error_type == "Wordless"
