"""The limits page: usage, blocked tasks and runs, and operator overrides."""

from __future__ import annotations

import asyncio
import math

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import ConfigError, InvalidPayload
from streammesh.inspection.limit_explain import Holder, backlog_of, holders_of
from streammesh.inspection.runs.run_limit_explain import holder_states, lines_of
from streammesh.limits.limit_store import LimitState
from streammesh.text.commands import command_line
from streammesh.web.console import Console, unknown_action
from streammesh.web.guard import form_of

#: How many holders of each limit a page reads.
MAX_HOLDERS = 100
#: The label of each form field. The hidden field `was_NAME` has the value that the form showed.
_FIELDS = {"concurrency": "Concurrency", "rate": "Rate", "per": "Period", "burst": "Burst"}


async def listing(console: Console, request: Request, problem: str = "") -> Response:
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
        given=dict(form_of(request)) if problem else {},
        problem=problem,
        status=400 if problem else 200,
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
    if (limit := await mesh.limits.get(name)) is None:
        return console.done(request, "missing")
    match form.get("act"):
        case "set":
            try:
                changed = await _set(console, limit, form, by)
            except (InvalidPayload, ConfigError) as error:
                return await listing(console, request, str(error))
        case "reset":
            if changed := bool(limit.by):
                await mesh.limits.reset(name, by=by)
        case "skip":
            skipped = await mesh.limits.skip(name, form.get("key", ""), by=by)
            return console.done(request, "skipped" if skipped else "missing")
        case other:
            raise unknown_action(other)
    return console.done(request, "changed" if changed else "unchanged")


async def _set(console: Console, limit: LimitState, form: dict[str, str], by: str) -> bool:
    """Apply only the fields that the user has edited, and return whether there were any."""
    edited = [name for name in _FIELDS if _number(form, name) != _number(form, f"was_{name}")]
    new = {name: number for name in edited if (number := _number(form, name)) is not None}
    if cleared := [_FIELDS[name] for name in edited if name not in new]:
        raise InvalidPayload(
            f"nothing was changed: an override cannot remove a value; enter {' and '.join(cleared)} again, or change "
            "the limit in the code and reset it"
        )
    rate = burst = None
    if new.keys() - {"concurrency"}:
        if not limit.rate and "rate" not in new:
            raise InvalidPayload("nothing was changed: Period and Burst apply only to a rate; enter a Rate too")
        count, seconds = limit.rate or (0, 1.0)
        rate = int(new.get("rate", count)), new.get("per", seconds)
        burst = int(new["burst"]) if "burst" in new else limit.burst if limit.rate else None
    if new:
        concurrency = int(new["concurrency"]) if "concurrency" in new else None
        await console.mesh.limits.set(limit.name, concurrency=concurrency, rate=rate, burst=burst, by=by)
    return bool(new)


def _number(form: dict[str, str], name: str) -> float | None:
    """Parse a numeric form field, or return None if it is empty. Raises `InvalidPayload`."""
    text = form.get(name, "").strip()
    try:
        number = float(text) if text else None
    except ValueError:
        number = math.nan
    if number is not None and not (0 <= number < 1e9 and (name.endswith("per") or number == int(number))):
        raise InvalidPayload(
            f"nothing was changed: {text!r:.40} is not a valid value for the field {name!r}; enter "
            f"{'a number' if name == 'per' else 'an integer'} from 0 to 999,999,999"
        )
    return number
