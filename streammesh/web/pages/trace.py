"""A flow: everything that one call caused, as one tree."""

from __future__ import annotations

from itertools import islice

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.trace import Traced, Traces
from streammesh.web.console import Console

#: The most things on one page.
LIMIT = 500
#: Kind of a thing -> where its own page is.
_PAGES = {"task": "tasks", "run": "runs"}


async def show(console: Console, request: Request) -> Response:
    id, mesh = request.path_params["id"], console.mesh
    top = await console.read(("flow", id), lambda: Traces(mesh.store, mesh.keys).read(id), 2.0)
    # By identity: things of a damaged mesh may share an id.
    depths = {_identity(top): 0}
    for one in top.walk():
        depths |= dict.fromkeys(map(_identity, one.children), depths[_identity(one)] + 1)
    return await console.page(
        request,
        "trace.html",
        title=f"Flow {top.id}",
        top=top,
        rows=[(one, depths[_identity(one)], _PAGES.get(one.kind, "")) for one in islice(top.walk(), LIMIT)],
        hidden=max(0, len(depths) - LIMIT),
        command=["trace", top.id],
        redis=["LRANGE", mesh.keys.flow(top.id), "0", "-1"],
    )


def _identity(one: Traced) -> int:
    return id(one)
