"""The first page, the checks of `doctor`, and the numbers for Prometheus."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.inspection.doctor import examine_mesh
from streammesh.inspection.overview import Overview, Rates
from streammesh.inspection.prometheus_text import CONTENT_TYPE, prometheus_text, read_metrics
from streammesh.inspection.server_checks import Finding, examine_server
from streammesh.store.shared_reads import SHARED, SharedReads
from streammesh.web.console import Console
from streammesh.web.day_chart import day_chart

#: Seconds over which rates are measured, and the size of the small chart.
WINDOW = 10.0
WIDTH, HEIGHT = 240, 36
#: Seconds between two checks.
CHECKED = 15.0


async def _examine(mesh: Mesh) -> tuple[list[Finding], list[Finding]]:
    """The checks of `streammesh doctor`, of the server and of the mesh, as far as a page may look.

    They are made now and then, and their reads are not repeated for others.
    """
    SHARED.set(SharedReads(mesh.store.read_together))
    return await examine_server(mesh.store, brief=True), await examine_mesh(mesh.store, mesh.keys, brief=True)


async def overview(console: Console, request: Request) -> Response:
    seen, runs, day = await asyncio.gather(
        console.overview(),
        console.looks.soon("run numbers", console.mesh.runlist.numbers, 2.0),
        day_chart(console),
    )
    checked = await console.looks.soon("doctor", lambda: _examine(console.mesh), CHECKED)
    server, mesh = checked or ([], [])
    return await console.page(
        request,
        "overview.html",
        title="Overview",
        seen=seen,
        rates=rates(console.past),
        chart=_chart(console.past),
        runs=runs,
        day=day,
        checked=checked is not None,
        server=next((one.text for one in server if one.subject == "server"), console.mesh.store.where),
        # Notes about the server stand among all checks: they are the same every day.
        findings=[one for one in server if one.verdict == "fault"] + [one for one in mesh if one.verdict != "ok"],
        command=["info"],
        redis=["XINFO", "STREAM", console.mesh.keys.tasks(_busiest(seen))],
    )


def _busiest(seen: Overview) -> str:
    ranked = sorted(seen.capabilities, key=lambda one: (-one.waiting - one.running, -one.agents, one.capability))
    return ranked[0].capability if ranked else "summarize"


def rates(past: Sequence[Overview]) -> dict[str, Rates]:
    """Entries a second of each capability, over the last seconds; {} where there was one look only."""
    if len(past) < 2:
        return {}
    last = past[-1]
    earlier = next(one for one in past if one is past[-2] or last.now_ms - one.now_ms <= WINDOW * 1000)
    return last.rates(earlier)


def _chart(past: Sequence[Overview]) -> dict[str, Any]:
    """Finished entries a second since somebody looks: points for a line, and the highest rate."""
    totals = [(one.now_ms, sum(cap.left for cap in one.capabilities)) for one in past]
    speeds = [max(0, after - before) * 1000 / max(1, now - then) for (then, before), (now, after) in pairwise(totals)]
    if len(speeds) < 2:
        return {}
    top = max(*speeds, 0.1)
    step = WIDTH / (len(speeds) - 1)
    points = " ".join(f"{n * step:.1f},{HEIGHT - 1 - (HEIGHT - 3) * one / top:.1f}" for n, one in enumerate(speeds))
    return {"points": points, "top": max(speeds), "now": speeds[-1], "width": WIDTH, "height": HEIGHT}


async def doctor(console: Console, request: Request) -> Response:
    server, mesh = await console.read("doctor", lambda: _examine(console.mesh), CHECKED)
    found = sorted([*mesh, *server], key=lambda one: ("fault", "note", "ok").index(one.verdict))
    return await console.page(
        request, "doctor.html", title="Checks", findings=found, command=["doctor"], redis=["INFO"]
    )


async def metrics(console: Console, request: Request) -> Response:
    runs = await console.read("run numbers", console.mesh.runlist.numbers, 2.0)
    seen, mesh = await console.overview(), console.mesh
    found = await console.read("metrics", lambda: read_metrics(mesh.store, mesh.keys, seen, runs))
    return PlainTextResponse(prometheus_text(found, mesh.namespace), headers={"content-type": CONTENT_TYPE})


async def healthy(console: Console, request: Request) -> Response:
    """For probes, which have no token: it says no more than whether the mesh answers."""
    try:
        await console.overview()
    except MeshError:
        return PlainTextResponse("the mesh does not answer\n", 503)
    return PlainTextResponse("ok\n")
