"""The trace page, which shows everything that one call caused as a tree."""

from __future__ import annotations

from itertools import islice

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.trace import Traces
from streammesh.text.commands import command_line
from streammesh.web.console import Console

#: The maximum number of nodes on the page.
LIMIT = 500
#: The console section for each kind of node that has a detail page.
_SECTIONS = {"task": "tasks", "run": "runs"}


async def show(console: Console, request: Request) -> Response:
    correlation, mesh = request.path_params["id"], console.mesh
    top = await console.read(("flow", correlation), lambda: Traces(mesh.store, mesh.keys).read(correlation), 2.0)
    # Keyed by object identity, because nodes in a corrupt mesh may share an ID.
    depths = {id(top): 0}
    for node in top.walk():
        depths |= dict.fromkeys(map(id, node.children), depths[id(node)] + 1)
    return await console.page(
        request,
        "trace.html",
        title=f"Trace {top.id}",
        top=top,
        rows=[(node, depths[id(node)], _SECTIONS.get(node.kind, "")) for node in islice(top.walk(), LIMIT)],
        hidden=max(0, len(depths) - LIMIT),
        command=command_line("trace", top.id),
        redis=["LRANGE", mesh.keys.flow(top.id), "0", "-1"],
    )
