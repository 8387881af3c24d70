"""The `caps` commands, which list, pause, resume and unpublish capabilities."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import click

from streammesh.cli.exit_codes import Missing, WrongState
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command
from streammesh.inspection.overview import PAGE
from streammesh.registry import interfaces
from streammesh.registry.agent_info import AgentInfo, queues_of, slots_for
from streammesh.text.commands import command_line
from streammesh.wire.name_patterns import NamePatterns, matching

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


#: Keep in sync with ops/kubernetes/keda.yaml.
TRIGGER = """\
- type: metrics-api
  metadata:
    url: http://streammesh-console.default:8080/metrics/pool{query}
    format: prometheus
    valueLocation: streammesh_pool_runnable
    targetValue: "{target}"
    authMode: bearer
  authenticationRef: {{ name: streammesh }}
"""


@click.group("caps", cls=Noun)
def caps_command() -> None:
    """List, pause and resume capabilities (task types)."""


@command(caps_command, looks=True)
@limit_option(PAGE, 1_000_000, "Maximum number to list. Capabilities of live agents come first.")
@click.option("--keda", is_flag=True, help="Print the KEDA trigger for a worker pool.")
@click.option("--only", multiple=True, metavar="PATTERN", help="With --keda: the pool's --only. Repeatable.")
@click.option("--except", "excepted", multiple=True, metavar="PATTERN", help="With --keda: its --except. Repeatable.")
async def ls(mesh: Mesh, out: Output, limit: int, keda: bool, only: tuple[str, ...], excepted: tuple[str, ...]) -> None:
    """List all known capabilities with their agent counts and parameters."""
    pool = NamePatterns.parse(only, excepted)
    if keda:
        await _print_trigger(mesh, out, pool)
        return
    if pool:
        raise click.UsageError("--only and --except choose the pool of a trigger; add --keda")
    seen = await mesh.status.overview(limit)
    numbers = {status.capability: status for status in seen.capabilities}
    cards = await mesh.registry.capabilities(numbers)
    if out.json:
        for name, card in cards.items():
            status = numbers[name]
            known = {key: text for key, text in card.items() if key != "paused"}
            out.lines([{"capability": name, "agents": status.agents, "paused_by": status.paused_by or None, **known}])
    elif out.quiet:
        for name in cards:
            out.line(name)
    elif cards:
        rows = []
        for name, card in cards.items():
            status = numbers[name]
            state = f"‖ paused by {status.paused_by}" if status.paused_by else "" if status.agents else "! no agent"
            rows.append((name, str(status.agents), state, card.get("takes", "?"), card.get("description", "")))
        out.table(("CAPABILITY", "AGENTS", "", "TAKES", "DESCRIPTION"), rows, right=["AGENTS"])
    else:
        out.note(f"no capabilities yet; start an agent: {command_line('agent --app MODULE:AGENT')}")
    if seen.known > len(cards):
        out.note(f"showing {len(cards)} of about {seen.known}; use --limit for more")


async def _print_trigger(mesh: Mesh, out: Output, pool: NamePatterns) -> None:
    agents = (await mesh.status.overview(1)).agents
    names = {*await mesh.status.names(), *(name.partition("@")[0] for name in await mesh.runlist.workflows(agents))}
    for pattern in (*pool.only, *pool.excepted):
        if not matching(names, pattern):
            out.warn(f"{pattern!r} matches no capability or workflow that this mesh has seen; check its spelling")
    query = urlencode({"only": pool.only, "except": pool.excepted}, doseq=True, safe="*")
    out.part(TRIGGER.format(query=query and f"?{query}", target=_target(out, pool, agents)))


def _target(out: Output, pool: NamePatterns, agents: Sequence[AgentInfo]) -> int:
    """Return how many of the pool's tasks one agent runs concurrently. A higher target would leave a backlog."""
    slots: dict[str, int] = {}
    for agent in agents:
        for name in pool.select(queues_of(agent)):
            slots[name] = max(slots.get(name, 1), slots_for(agent, name))
    if not slots:
        out.note("no live agent has this pool's capabilities; set targetValue to the slots of one pod")
        return 8
    narrowest = min(sorted(slots), key=slots.__getitem__)
    if slots[narrowest] < max(slots.values()):
        out.note(f"the target follows {narrowest}, which has the fewest slots; a separate pool for it needs fewer pods")
    return slots[narrowest]


async def _require_known(mesh: Mesh, names: tuple[str, ...]) -> None:
    """Raise Missing if any of the capabilities has never been used in this mesh."""
    known = await mesh.status.names()
    for name in names:
        if name not in known:
            close = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean {close[0]}?" if close else f"known: {', '.join(known) or 'none'}"
            raise Missing(await mesh.registry.why_not_pausable(name) or f"this mesh has no capability {name}; {hint}")


async def _set_paused(mesh: Mesh, out: Output, names: tuple[str, ...], paused: bool, by: str) -> None:
    await _require_known(mesh, names)
    for name in names:
        changed = await (mesh.pause(name, by=by) if paused else mesh.resume(name, by=by))
        out.item({"capability": name, "paused": paused, "changed": changed}, name)
        if not changed:
            out.note(f"{name} was {'already paused' if paused else 'not paused'}")


@command(caps_command)
@click.argument("capabilities", metavar="CAPABILITY...", nargs=-1, required=True)
@click.option("--by", default="cli", metavar="WHO", help="Name shown by `info` and `task explain`.")
async def pause(mesh: Mesh, out: Output, capabilities: tuple[str, ...], by: str) -> None:
    """Pause capabilities. Running tasks finish, and other tasks wait."""
    await _set_paused(mesh, out, capabilities, True, by)


@command(caps_command)
@click.argument("capabilities", metavar="CAPABILITY...", nargs=-1, required=True)
@click.option("--by", default="cli", metavar="WHO", help="Name to record in the control stream.")
async def resume(mesh: Mesh, out: Output, capabilities: tuple[str, ...], by: str) -> None:
    """Resume paused capabilities."""
    await _set_paused(mesh, out, capabilities, False, by)


@command(caps_command)
@click.argument("name")
async def unpublish(mesh: Mesh, out: Output, name: str) -> None:
    """Stop gateways from offering a removed capability or workflow.

    Its tasks and runs are kept. An agent that starts with this name publishes it again.
    """
    for agent in await mesh.agents():
        workflows = [offered.partition("@")[0] for offered in agent.fields.get("workflows", "").split()]
        if name in queues_of(agent) or name in workflows:
            raise WrongState(f"agent {agent.id} still offers {name}; stop that agent, or remove {name} from --expose")
    if not await interfaces.unpublish(mesh.store, mesh.keys, name):
        raise Missing(f"no capability or workflow named {name} is published; check the spelling")
    out.item({"name": name, "published": False}, name)
