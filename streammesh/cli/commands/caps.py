"""`caps`: the capabilities of this mesh, with pause and resume."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Missing
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command
from streammesh.inspection.overview import PAGE

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


#: As in ops/kubernetes/keda.yaml.
TRIGGER = """\
- type: metrics-api
  metadata:
    url: http://streammesh-console.default:8080/metrics
    format: prometheus
    valueLocation: '{metric}'
    targetValue: "{target}"
    authMode: bearer
  authenticationRef: {{ name: streammesh }}
"""
#: Queued and running runs for which KEDA starts one agent.
RUNS_PER_AGENT = 100


@click.group("caps", cls=Noun)
def caps_command() -> None:
    """The capabilities of this mesh; pause and resume them."""


@command(caps_command, looks=True)
@limit_option(PAGE, 1_000_000, "At most so many; those that live agents offer first.")
@click.option("--keda", is_flag=True, help="Print KEDA triggers for all capabilities and workflows, and for timers.")
async def ls(mesh: Mesh, out: Output, limit: int, keda: bool) -> None:
    """List every capability that was ever used: who offers it, what it takes."""
    seen = await mesh.status.overview(limit)
    if keda:
        for one in seen.capabilities:
            slots = max((agent.slots for agent in seen.agents if one.capability in agent.capabilities), default=8)
            out.part(TRIGGER.format(metric=f'streammesh_tasks_runnable{{capability="{one.capability}"}}', target=slots))
        for name in sorted({name.partition("@")[0] for name in await mesh.runlist.workflows(seen.agents)}):
            out.part(TRIGGER.format(metric=f'streammesh_runs_runnable{{workflow="{name}"}}', target=RUNS_PER_AGENT))
        out.part(TRIGGER.format(metric="streammesh_wakeup_needed", target=1))
        return
    numbers = {one.capability: one for one in seen.capabilities}
    cards = await mesh.registry.capabilities(numbers)
    if out.json:
        for name, card in cards.items():
            one = numbers[name]
            known = {key: text for key, text in card.items() if key != "paused"}
            out.lines([{"capability": name, "agents": one.agents, "paused_by": one.paused_by or None, **known}])
    elif out.quiet:
        for name in cards:
            out.line(name)
    elif cards:
        rows = []
        for name, card in cards.items():
            one = numbers[name]
            state = f"‖ paused by {one.paused_by}" if one.paused_by else "" if one.agents else "! nobody"
            rows.append((name, str(one.agents), state, card.get("takes", "?"), card.get("description", "")))
        out.table(("CAPABILITY", "AGENTS", "", "TAKES", "DESCRIPTION"), rows, right=["AGENTS"])
    else:
        out.note("no capabilities yet; start an agent: streammesh agent --app MODULE:AGENT")
    if seen.known > len(cards):
        out.note(f"{len(cards)} of about {seen.known}; --limit shows more")


async def _known(mesh: Mesh, names: tuple[str, ...]) -> None:
    """Raises Missing for a capability that nobody ever used, before anything is done."""
    known = await mesh.status.names()
    for name in names:
        if name not in known:
            close = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean {close[0]}?" if close else f"known: {', '.join(known) or 'none'}"
            raise Missing(f"this mesh has no capability {name}; {hint}")


async def _set_paused(mesh: Mesh, out: Output, names: tuple[str, ...], paused: bool, by: str) -> None:
    await _known(mesh, names)
    for name in names:
        changed = await (mesh.pause(name, by=by) if paused else mesh.resume(name, by=by))
        out.lines([{"capability": name, "paused": paused, "changed": changed}]) if out.json else out.line(name)
        if not changed:
            out.note(f"{name} was {'paused already' if paused else 'not paused'}")


@command(caps_command)
@click.argument("capabilities", metavar="CAPABILITY...", nargs=-1, required=True)
@click.option("--by", default="cli", metavar="WHO", help="Who asks; `info` and `task explain` show it.")
async def pause(mesh: Mesh, out: Output, capabilities: tuple[str, ...], by: str) -> None:
    """Let no agent begin tasks of CAPABILITY; running ones finish, new ones wait."""
    await _set_paused(mesh, out, capabilities, True, by)


@command(caps_command)
@click.argument("capabilities", metavar="CAPABILITY...", nargs=-1, required=True)
@click.option("--by", default="cli", metavar="WHO", help="Who asks; kept in the control stream.")
async def resume(mesh: Mesh, out: Output, capabilities: tuple[str, ...], by: str) -> None:
    """End a pause."""
    await _set_paused(mesh, out, capabilities, False, by)
