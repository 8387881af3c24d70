"""The event log, including operator actions."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.event_listing import EventListing
from streammesh.text.commands import command_line
from streammesh.web.console import Console

LIMIT = 200


async def listing(console: Console, request: Request) -> Response:
    kind, word = (request.query_params.get(name, "").strip() for name in ("kind", "word"))
    mesh = console.mesh
    events = EventListing(mesh.store, mesh.keys)
    acts = kind == "acts"
    found = await console.read(
        ("events", kind, word), lambda: events.acts(LIMIT, word) if acts else events.newest(LIMIT, kind, word)
    )
    return await console.page(
        request,
        "events.html",
        title="Events",
        events=found,
        kind=kind,
        about=word,
        limit=LIMIT,
        command=command_line("events", options=["--since", "1h", *(["--type", kind] if kind and not acts else [])]),
        redis=["XREVRANGE", mesh.keys.control if acts else mesh.keys.events(), "+", "-", "COUNT", "5"],
    )
