"""`limits`: how many tasks run at once, and how often one starts: look, change, undo."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Missing
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.limits.limit_store import LimitState


_RATE = re.compile(r"(\d+)/(\d+(?:\.\d+)?)?(s|min|m|h|d)")
_SECONDS = {"s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
HEADS = ("LIMIT", "IN USE", "OF", "RATE", "WAITING", "CAPABILITIES", "")


class _Rate(click.ParamType[Any]):
    """(number, seconds), from ``500/min``, ``10/s``, ``100/10s``."""

    name = "rate"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, float]:
        found = _RATE.fullmatch(value) if isinstance(value, str) else None
        if found is None:
            self.fail(f"{value!r} is no rate; expected for example 500/min 10/s 100/10s", param, ctx)
        return int(found[1]), float(found[2] or 1) * _SECONDS[found[3]]


@click.group("limits", cls=Noun)
def limits_command() -> None:
    """Limits of capabilities; agents declare them in their code, and operators change them."""


def _rate(one: LimitState) -> str:
    return f"{one.rate[0]:g} in {one.rate[1]:g} s" if one.rate else ""


def _json(one: LimitState) -> dict[str, Any]:
    return {
        "limit": one.name,
        "concurrency": one.concurrency,
        "rate": list(one.rate) if one.rate else None,
        "burst": one.burst if one.rate else None,
        "each": "key" if one.each else None,
        "strict": one.strict,
        "on_dead": "stop" if one.stops else "next",
        "capabilities": list(one.capabilities),
        "set_by": one.by or None,
        "set_at": one.at or None,
        "in_use": len(one.holders),
        "waiting": one.waiting,
    }


def _words(one: LimitState) -> str:
    order = "strict order, stops at a dead one" if one.stops else "strict order"
    said = [order if one.strict else "for each key"] if one.each else []
    return ", ".join([*said, *([f"set by {one.by}; in the code {_declared(one)}"] if one.by else [])])


def _declared(one: LimitState) -> str:
    concurrency, rate, per, _ = (one.declared.split(",") + [""] * 4)[:4]
    rated = f"{rate} in {float(per):g} s" if rate else ""
    return " and ".join(part for part in (f"{concurrency} at once" if concurrency else "", rated) if part)


@command(limits_command, looks=True)
async def ls(mesh: Mesh, out: Output) -> None:
    """List every limit: how much of it is in use, and how many tasks wait."""
    found = await mesh.limits.all()
    if not out.listed(found, _json, lambda one: one.name):
        rows = []
        for one in found:
            most = "-" if one.concurrency is None else f"{one.concurrency}{' a key' * one.each}"
            used = str(len(one.holders))
            rows.append((one.name, used, most, _rate(one), str(one.waiting), " ".join(one.capabilities), _words(one)))
        none = 'no limits yet; an agent declares them: agent.limit("openai", concurrency=20)'
        out.table(HEADS, rows, right=["IN USE", "OF", "WAITING"], empty=none)


async def _get(mesh: Mesh, name: str) -> LimitState:
    one = await mesh.limits.get(name)
    if one is None:
        known = ", ".join(state.name for state in await mesh.limits.all()) or "none"
        raise Missing(f"this mesh has no limit {name}; known: {known}")
    return one


@command(limits_command, looks=True)
@click.argument("name")
async def show(mesh: Mesh, out: Output, name: str) -> None:
    """Show a limit, and the tasks that hold it."""
    one = await _get(mesh, name)
    if out.json:
        out.object({**_json(one), "holders": list(one.holders)})
        return
    most = "any number" if one.concurrency is None else str(one.concurrency)
    out.line(f"{one.name}: {len(one.holders)} in use of {most}" + (f", {_rate(one)}" if one.rate else ""))
    if _words(one):
        out.line(_words(one))
    out.line(f"{one.waiting} wait: {' '.join(one.capabilities) or 'no capability has it'}")
    for id in one.holders:
        out.line(f"  {id}")


@command(limits_command)
@click.argument("name")
@click.option("--concurrency", type=click.IntRange(0), metavar="N", help="So many at once; 0 lets nothing begin.")
@click.option("--rate", type=_Rate(), metavar="N/TIME", help="So many in a time: 500/min 10/s 100/10s.")
@click.option("--burst", type=click.IntRange(1), metavar="N", help="So many at once after a pause (a tenth of N).")
@click.option("--by", default="cli", metavar="WHO", help="Who asks; `limits ls` shows it.")
async def set_(
    mesh: Mesh,
    out: Output,
    name: str,
    concurrency: int | None,
    rate: tuple[int, float] | None,
    burst: int | None,
    by: str,
) -> None:
    """Change a limit at once, for all agents, until `reset`."""
    if concurrency is None and rate is None and burst is None:
        raise click.UsageError("nothing to change; give --concurrency, --rate or --burst")
    await _get(mesh, name)
    await mesh.limits.set(name, concurrency=concurrency, rate=rate, burst=burst, by=by)
    out.lines([_json(await _get(mesh, name))]) if out.json else out.line(name)


@command(limits_command)
@click.argument("name")
async def reset(mesh: Mesh, out: Output, name: str) -> None:
    """Let the values of the code count again."""
    await _get(mesh, name)
    await mesh.limits.reset(name, by="cli")
    out.lines([_json(await _get(mesh, name))]) if out.json else out.line(name)


@command(limits_command)
@click.argument("name")
@click.argument("key")
async def skip(mesh: Mesh, out: Output, name: str, key: str) -> None:
    """Let the next task of KEY begin, though the one before it is dead; for limits with on_dead='stop'."""
    await _get(mesh, name)
    skipped = await mesh.limits.skip(name, key, by="cli")
    if out.json:
        out.lines([{"limit": name, "key": key, "skipped": list(skipped)}])
        return
    for id in skipped:
        out.line(id)
    if not skipped:
        out.note(f"no dead task holds up {key}")


@command(limits_command)
@click.argument("capability")
@click.argument("key")
@click.argument("weight", type=click.FloatRange(0.001, 1000))
async def weight(mesh: Mesh, out: Output, capability: str, key: str, weight: float) -> None:
    """Give KEY so many turns for each one of the others; for capabilities with fair=True."""
    await mesh.limits.weigh(capability, key, weight)
    out.lines([{"capability": capability, "key": key, "weight": weight}]) if out.json else out.line(key)
