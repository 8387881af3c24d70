"""The overview page, the health checks page, and the `/healthz` endpoint."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.inspection.doctor.memory_check import examine_memory
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.doctor.server_checks import Finding, examine_server
from streammesh.inspection.overview import Overview, Rates
from streammesh.inspection.runs.run_listing import WorkflowCounts, offered_by
from streammesh.inspection.server_memory import fullest, memory_text, read_server_memory
from streammesh.store.lenient_replies import whole
from streammesh.store.shared_reads import SHARED, SharedReads
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.task_chart import task_chart

RATE_WINDOW_S = 10.0
#: The size of the throughput sparkline.
WIDTH, HEIGHT = 240, 36
CHECK_INTERVAL_S = 15.0
MAX_WORKFLOWS = 100


async def _examine(mesh: Mesh) -> tuple[list[Finding], list[Finding]]:
    """Run the brief server and mesh checks of `streammesh doctor`.

    They use a separate read batch, so that these infrequent reads are not repeated for other pages.
    """
    SHARED.set(SharedReads(mesh.store.read_together))
    return await examine_server(mesh.store, brief=True), await examine_mesh(mesh.store, mesh.keys, brief=True)


async def overview(console: Console, request: Request) -> Response:
    store, keys = console.mesh.store, console.mesh.keys
    current, counts, limits, memory, history = await asyncio.gather(
        console.with_rates(),
        console.run_counts(),
        console.read("limits", console.mesh.limits.all),
        console.looks.soon("memory", lambda: read_server_memory(store, keys), CHECK_INTERVAL_S),
        task_chart(console, request),
    )
    workflows = _workflows(current, counts)
    # The checks run again as soon as these change, so that they agree with the tables below them.
    stalled = [cap.capability for cap in current.capabilities if cap.waiting and (cap.paused or not cap.agents)]
    stalled += [f"{row.workflow}@{row.version}" for row, agents in workflows if row.open and not agents]
    full = sorted(limit.full for limit in limits if limit.waiting or limit.runs_waiting)
    key = "doctor", bool(current.agents), *stalled, *full
    checked = await console.looks.soon(key, lambda: _examine(console.mesh), CHECK_INTERVAL_S)
    server, mesh = checked or ([], [])
    return await console.page(
        request,
        "overview.html",
        title="Overview",
        overview=current,
        rates=rates(console.past),
        chart=_chart(console.past),
        runs=counts,
        memory=fullest(memory or []),
        memory_text=memory_text,
        history=history,
        workflows=workflows,
        limits=limits,
        most_workflows=MAX_WORKFLOWS,
        checked=checked is not None,
        server=next((finding.text for finding in server if finding.subject == "server"), console.mesh.store.where),
        # Server notes rarely change, so they appear only on the Checks page. Failed runs have a fresher entry.
        findings=[f for f in server if f.verdict == "fault"]
        + [f for f in mesh if f.verdict != "ok" and f.subject != "failed runs"],
        command=command_line("info"),
        redis=["XINFO", "STREAM", console.mesh.keys.tasks(_busiest(current))],
    )


def _workflows(current: Overview, counts: Sequence[WorkflowCounts]) -> list[tuple[WorkflowCounts, int]]:
    """Pair each workflow version with its number of live agents. Versions that are no longer in use are omitted."""
    offers = (name.partition("@") for agent in current.agents for name in offered_by(agent))
    agents = Counter((workflow, whole(version, 1)) for workflow, _, version in offers)
    rows = {key: WorkflowCounts(*key, 0, 0, 0) for key in agents}
    rows |= {(row.workflow, row.version): row for row in counts if row.open or row.failed}
    return [(rows[key], agents[key]) for key in sorted(rows)]


def _busiest(current: Overview) -> str:
    ranked = sorted(
        current.capabilities, key=lambda status: (-status.waiting - status.running, -status.agents, status.capability)
    )
    return ranked[0].capability if ranked else "summarize"


def rates(past: Sequence[Overview]) -> dict[str, Rates]:
    """Compute each capability's recent rates. The result is empty until there are two overviews."""
    if len(past) < 2:
        return {}
    last = past[-1]
    earlier = next(
        snapshot for snapshot in past if snapshot is past[-2] or last.now_ms - snapshot.now_ms <= RATE_WINDOW_S * 1000
    )
    return last.rates(earlier)


def _chart(past: Sequence[Overview]) -> dict[str, Any]:
    """Build the sparkline of finished tasks per second while the console has been open."""
    totals = [(snapshot.now_ms, sum(cap.left for cap in snapshot.capabilities)) for snapshot in past]
    speeds = [max(0, after - before) * 1000 / max(1, now - then) for (then, before), (now, after) in pairwise(totals)]
    if not speeds:
        return {}
    if len(speeds) == 1:
        speeds *= 2
    top = max(*speeds, 0.1)
    step = WIDTH / (len(speeds) - 1)
    points = " ".join(f"{n * step:.1f},{HEIGHT - 1 - (HEIGHT - 3) * speed / top:.1f}" for n, speed in enumerate(speeds))
    return {"points": points, "top": max(speeds), "now": speeds[-1], "width": WIDTH, "height": HEIGHT}


async def doctor(console: Console, request: Request) -> Response:
    server, mesh = await console.read("checks", lambda: _examine(console.mesh), 5.0)
    store, keys = console.mesh.store, console.mesh.keys
    memory = await console.read("memory need", lambda: examine_memory(store, keys, brief=True), 60.0)
    found = sorted([*mesh, *server, *memory], key=lambda finding: ("fault", "note", "ok").index(finding.verdict))
    return await console.page(
        request, "doctor.html", title="Checks", findings=found, command=command_line("doctor"), redis=["INFO"]
    )


async def healthy(console: Console, request: Request) -> Response:
    """Report only whether Redis responds, because probes are not authenticated."""
    try:
        await console.overview()
    except MeshError:
        return PlainTextResponse("Redis is unavailable\n", 503)
    return PlainTextResponse("ok\n")
