"""The endpoints for Prometheus and for autoscalers."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from streammesh.inspection.metrics.prometheus_text import CONTENT_TYPE, Metric, prometheus_text, read_metrics
from streammesh.inspection.metrics.runnable_work import (
    MAX_TYPES,
    RunnableWork,
    is_complete,
    read_counts,
    read_runnable_work,
)
from streammesh.inspection.overview import Overview
from streammesh.store.shared_reads import SHARED
from streammesh.web.console import Console
from streammesh.wire.name_patterns import NamePatterns


async def scrape(console: Console, request: Request) -> Response:
    store, keys = console.mesh.store, console.mesh.keys

    async def read() -> list[Metric]:
        # Otherwise an open page would repeat these large reads every second.
        SHARED.set(None)
        return await read_metrics(store, keys, *await read_counts(store, keys))

    return _response(console, await console.read("metrics", read))


async def pool(console: Console, request: Request) -> Response:
    """Return one number for the worker pool that the parameters ``only`` and ``except`` select."""
    mesh, query = console.mesh, request.query_params
    patterns = NamePatterns.parse(query.getlist("only"), query.getlist("except"))
    if query.keys() - {"only", "except"} or "" in (*patterns.only, *patterns.excepted):
        return PlainTextResponse("invalid query; expected only=PATTERN and except=PATTERN, as in ?only=search.*\n", 400)

    async def read() -> tuple[RunnableWork, Overview, bool]:
        SHARED.set(None)
        overview, runs = await read_counts(mesh.store, mesh.keys)
        work = await read_runnable_work(mesh.store, mesh.keys, overview, runs, await mesh.limits.all())
        return work, overview, is_complete(overview, runs)

    work, overview, complete = await console.read("runnable work", read)
    if not complete:
        text = f"the mesh has over {MAX_TYPES} capabilities or workflows, so the sum is unknown; split it by namespace"
        return PlainTextResponse(f"{text}\n", 503)
    about, slots = "The slots that the worker pool could use now.", work.of_pool(patterns, overview)
    return _response(console, [Metric("streammesh_pool_runnable", "gauge", about, (("", {}, slots),))])


def _response(console: Console, metrics: list[Metric]) -> Response:
    return PlainTextResponse(prometheus_text(metrics, console.mesh.namespace), headers={"content-type": CONTENT_TYPE})
