"""Limits: who holds them, who waits, and how an operator changes them."""

from __future__ import annotations

import math

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.limit_explain import Holder, holders_of
from streammesh.limits.limit_store import LimitState
from streammesh.web.console import Console, unknown_act
from streammesh.web.guard import form_of

#: Holders of one limit that a page looks at.
LOOKED_AT = 100


async def listing(console: Console, request: Request) -> Response:
    limits = await console.read("limits", console.mesh.limits.all)
    held = {one.name: await _held(console, one) if one.stops else [] for one in limits}
    return await console.page(
        request,
        "limits.html",
        title="Limits",
        limits=limits,
        dead={name: [one for one in some if one.state == "dead"] for name, some in held.items()},
        command=["limits", "ls"],
        acting=["limits", "set", limits[0].name, "--concurrency", "N"] if limits else (),
        redis=["SMEMBERS", console.mesh.keys.limits],
    )


async def _held(console: Console, limit: LimitState) -> list[Holder]:
    return await holders_of(console.mesh.store, console.mesh.keys, limit.holders[:LOOKED_AT])


async def full_limits(console: Console, capability: str) -> list[tuple[LimitState, Holder | None]]:
    """The limits that keep tasks of a capability from beginning, each with the task to look at: a dead one, or the one
    that has had its slot for longest."""
    found = []
    for one in await console.read("limits", console.mesh.limits.all):
        if capability in one.capabilities and one.waiting and one.full:
            held = sorted(await _held(console, one), key=lambda holder: holder.state != "dead")
            found.append((one, held[0] if held else None))
    return found


async def act(console: Console, request: Request) -> Response:
    form, mesh, by = dict(form_of(request)), console.mesh, console.by(request)
    name = form.get("limit", "")
    match form.get("act"):
        case "set":
            most, rate, per, burst = (_number(form, one) for one in ("concurrency", "rate", "per", "burst"))
            if most is None and rate is None:
                raise InvalidPayload("nothing was changed: say how many tasks run at once, or how many begin in a time")
            await mesh.limits.set(
                name,
                concurrency=None if most is None else int(most),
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
            raise unknown_act(other)
    return console.done(request, "changed")


def _number(form: dict[str, str], name: str) -> float | None:
    """A number of the form, None for an empty field. Raises InvalidPayload."""
    said = form.get(name, "").strip()
    try:
        number = float(said) if said else None
    except ValueError:
        number = math.nan
    if number is not None and not (0 <= number < 1e9 and (name == "per" or number == int(number))):
        raise InvalidPayload(f"nothing was changed: {said!r:.40} is no number for a limit")
    return number
