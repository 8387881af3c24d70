"""The schedule list and detail pages."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from streammesh.registry.interfaces import Kind
from streammesh.store.lenient_replies import whole
from streammesh.text.commands import command_line
from streammesh.web.console import Console, action_of
from streammesh.web.pages.start import start_outcome

UPCOMING_TIMES = 5
#: The key of the message for the state in which a pause or a resume leaves a schedule.
_DONE = {"paused": "paused", "active": "resumed", "ended": "exhausted", "stopped": "undeclared"}


async def listing(console: Console, request: Request) -> Response:
    schedules = console.mesh.schedules
    listed, overview = await asyncio.gather(console.read("schedules", schedules.all), console.overview())
    return await console.page(
        request,
        "schedules.html",
        title="Schedules",
        schedules=listed,
        unserved={
            record.name for record in await console.read("unserved", lambda: schedules.unserved(overview.agents))
        },
        command=command_line("schedule ls"),
        redis=["SMEMBERS", console.mesh.keys.schedules()],
    )


async def show(console: Console, request: Request) -> Response:
    name = request.path_params["name"]
    schedule = console.mesh.schedules.named(name)
    record = await schedule.record()
    return await console.page(
        request,
        "schedule.html",
        title=f"Schedule {name}",
        schedule=record,
        times=await schedule.next(UPCOMING_TIMES),
        command=command_line("schedule show", name),
        redis=["HGETALL", console.mesh.keys.schedule(name)],
    )


async def act(console: Console, request: Request) -> Response:
    schedule, by = console.mesh.schedules.named(request.path_params["name"]), console.by(request)
    if (action := action_of(request, "run-now", "pause", "resume")) == "run-now":
        before, id = await schedule.record(), await schedule.run_now(by=by)
        kind: Kind = "workflow" if before.kind == "workflow" else "capability"
        outcome = await start_outcome(console, kind, before.target, whole(before.fields.get("version")) or 1)
        if before.kind == "workflow":
            return console.done(request, outcome, f"/runs/{id}")
        is_new = id != before.last and id.startswith(f"{console.mesh.keys.id_stem(before.name)}~")
        return console.done(request, outcome if is_new else "merged", f"/tasks/{id}")
    reply = await (schedule.pause if action == "pause" else schedule.resume)(by=by)
    state = (await schedule.record()).state
    is_same = reply != "ok" and state in ("active", "paused")
    return console.done(request, "unchanged" if is_same else _DONE[state])
