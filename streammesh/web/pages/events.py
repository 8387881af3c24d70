"""The event log, including operator actions."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.event_listing import EventFilter, newest_events
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.wire.times import iso

LIMIT = 200


async def listing(console: Console, request: Request) -> Response:
    kind, word = (request.query_params.get(name, "").strip() for name in ("kind", "word"))
    mesh = console.mesh
    acts = kind == "acts"
    wanted = EventFilter("" if acts else kind, word, only_actions=acts)
    found = await console.read(wanted, lambda: newest_events(mesh.store, mesh.keys, LIMIT, wanted))
    options = {"--type": wanted.kind, "--contains": word, "--since": iso(found[-1].at) if len(found) == LIMIT else ""}
    flags = [part for pair in options.items() if pair[1] for part in pair] + ["--actions"] * acts
    return await console.page(
        request,
        "events.html",
        title="Events",
        events=found,
        kind=kind,
        about=word,
        limit=LIMIT,
        command=command_line("events", options=flags),
        redis=["XREVRANGE", mesh.keys.control if acts else mesh.keys.events(), "+", "-", "COUNT", "5"],
    )
