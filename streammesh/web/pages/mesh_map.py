"""The live map of agents and the calls between them."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.absent_roles import absent_roles
from streammesh.inspection.recent_calls import WINDOW_S, Call, Traffic, recent_calls
from streammesh.store.shared_reads import SHARED, SharedReads
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.mesh_map import mesh_map

SAMPLE_INTERVAL_S = 5.0


async def show(console: Console, request: Request) -> Response:
    mesh, overview = console.mesh, await console.overview()

    async def sample() -> dict[Call, Traffic]:
        # A separate batch, so that other pages do not repeat these reads every second.
        SHARED.set(SharedReads(mesh.store.read_together))
        return await recent_calls(mesh.store, mesh.keys, overview.agents, console.now)

    absent = await absent_roles(mesh.store, mesh.keys, overview)
    return await console.page(
        request,
        "mesh_map.html",
        title="Map",
        drawn=mesh_map(overview.agents, await console.read("recent calls", sample, SAMPLE_INTERVAL_S), absent),
        absent=absent,
        queues={status.capability: status for status in overview.capabilities},
        minutes=WINDOW_S // 60,
        command=command_line("agents ls"),
        redis=["ZRANGE", mesh.keys.agents, "0", "-1", "WITHSCORES"],
    )
