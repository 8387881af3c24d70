"""The limits page: usage, blocked tasks and runs, and operator overrides."""

from __future__ import annotations

import asyncio
import math

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.limit_explain import Holder, backlog_of, holders_of
from streammesh.inspection.runs.run_limit_explain import holder_states, lines_of
from streammesh.limits.limit_store import LimitState
from streammesh.text.commands import command_line
from streammesh.web.console import Console, unknown_action
from streammesh.web.guard import form_of

#: How many holders of each limit a page reads.
MAX_HOLDERS = 100


async def listing(console: Console, request: Request) -> Response:
    mesh = console.mesh
    limits = await console.read("limits", mesh.limits.all)
    held = {limit.name: await _held(console, limit) if limit.stops else [] for limit in limits}
    backlogs = await asyncio.gather(*(backlog_of(mesh.store, mesh.keys, limit) for limit in limits))
    lines = {limit.name: await lines_of(mesh.store, mesh.keys, limit) for limit in limits}
    states = await holder_states(mesh.store, mesh.keys, [line for some in lines.values() for line in some])
    return await console.page(
        request,
        "limits.html",
        title="Limits",
        limits=limits,
        backlogs={limit.name: backlog for limit, backlog in zip(limits, backlogs, strict=True)},
        lines=lines,
        states=states,
        halted={id for id, state in states.items() if state in ("stuck", "paused")},
        dead={name: [holder for holder in holders if holder.state == "dead"] for name, holders in held.items()},
        command=command_line("limits ls"),
        acting=command_line("limits set", limits[0].name, options=["--concurrency", "N"]) if limits else "",
        redis=["SMEMBERS", console.mesh.keys.limits],
    )


async def _held(console: Console, limit: LimitState) -> list[Holder]:
    return await holders_of(console.mesh.store, console.mesh.keys, limit.holders[:MAX_HOLDERS])


async def full_limits(console: Console, capability: str) -> list[tuple[LimitState, Holder | None]]:
    """Return the capability's full limits, each with a dead holder if there is one, or else the oldest holder."""
    found = []
    for limit in await console.read("limits", console.mesh.limits.all):
        if capability in limit.capabilities and limit.waiting and limit.full:
            held = sorted(await _held(console, limit), key=lambda holder: holder.state != "dead")
            found.append((limit, held[0] if held else None))
    return found


async def act(console: Console, request: Request) -> Response:
    form, mesh, by = dict(form_of(request)), console.mesh, console.by(request)
    name = form.get("limit", "")
    match form.get("act"):
        case "set":
            concurrency, rate, per, burst = (_number(form, field) for field in ("concurrency", "rate", "per", "burst"))
            if concurrency is None and rate is None:
                raise InvalidPayload("nothing was changed: enter a concurrency or a rate")
            await mesh.limits.set(
                name,
                concurrency=None if concurrency is None else int(concurrency),
                rate=None if rate is None else (int(rate), per or 1.0),
                burst=None if rate is None or burst is None else int(burst),
                by=by,
            )
        case "reset":
            await mesh.limits.reset(name, by=by)
        case "skip":
            skipped = await mesh.limits.skip(name, form.get("key", ""), by=by)
            return console.done(request, "skipped" if skipped else "missing")
        case other:
            raise unknown_action(other)
    return console.done(request, "changed")


def _number(form: dict[str, str], name: str) -> float | None:
    """Parse a numeric form field, or return None if it is empty. Raises `InvalidPayload`."""
    text = form.get(name, "").strip()
    try:
        number = float(text) if text else None
    except ValueError:
        number = math.nan
    if number is not None and not (0 <= number < 1e9 and (name == "per" or number == int(number))):
        raise InvalidPayload(
            f"nothing was changed: {text!r:.40} is not a valid value for the field {name!r}; enter "
            f"{'a number' if name == 'per' else 'an integer'} from 0 to 999,999,999"
        )
    return number
