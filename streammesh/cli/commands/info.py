"""The `info` and `top` commands, which show the status of the mesh."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.commands.gossip import convergence, gossip_line
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION
from streammesh.cli.session import command
from streammesh.text.commands import command_line, with_commands
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.inspection.overview import CapabilityStatus, Overview, Rates
    from streammesh.inspection.runs.run_listing import RunNumbers


COLUMNS = ("CAPABILITY", "WAITING", "RUNNING", "DELAYED", "DEAD", "OLDEST", "IN/s", "OUT/s", "AGENTS", "")


@command(looks=True, epilog="WAITING is an exact count. IN/s and OUT/s are measured over --sample.")
@click.option("--sample", type=DURATION, default="500ms", show_default=True, help="How long to measure rates. 0 skips.")
@click.option("--all", "everything", is_flag=True, help="Include capabilities that have no tasks and no agents.")
async def info_command(mesh: Mesh, out: Output, sample: float, everything: bool) -> None:
    """Show the status of the server, agents and queues."""
    first = await mesh.status.overview()
    if sample and first.capabilities:
        await asyncio.sleep(sample)
        second = await mesh.status.overview()
        rates: dict[str, Rates] | None = second.rates(first)
    else:
        second, rates = first, None
    server = await server_of(mesh)
    runs = await mesh.runlist.numbers()
    if out.json:
        out.object(as_json(mesh, server, second, rates, runs))
        return
    if out.quiet:
        for status in second.capabilities:
            out.line(status.capability)
        return
    out.line(headline(mesh, server, second))
    _print_capabilities(out, second, rates, runs, everything)
    if tail := footer(second):
        out.line(tail)
    if runs.any:
        out.line(runs_line(runs))
    if line := await _schedules_line(mesh, second):
        out.line(line)
    if line := gossip_line(second.agents):
        out.line(line)
    if second.unreadable:
        out.line(
            out.state(
                f"! {len(second.unreadable)} unreadable: {' '.join(second.unreadable)}; see: {command_line('doctor')}"
            )
        )


def _print_capabilities(
    out: Output, seen: Overview, rates: dict[str, Rates] | None, runs: RunNumbers, everything: bool
) -> None:
    """Print the table of capabilities, or the reason why it is empty."""
    shown = [status for status in seen.capabilities if everything or not status.idle]
    if shown:
        out.table(COLUMNS, [row(status, rates) for status in shown], right=COLUMNS[1:9])
    elif seen.capabilities:
        count = len(seen.capabilities)
        out.line(
            f"no tasks and no agents: {count} {'capability is' if count == 1 else 'capabilities are'} "
            "known (--all shows them)"
        )
    elif not runs.any:
        out.line(with_commands("nothing here yet: start an agent ($(agent --app …)) or enqueue a task ($(enqueue …))"))


def runs_line(runs: RunNumbers) -> str:
    """Format a line such as ``runs: 2 running · 120 parked · 4 queued · 1 stuck · 3 failed``."""
    unserved = ", ".join(f"{count} {name}" for name, count in runs.nobody.items())
    remarks = {"queued": f" (! {unserved}, which no live agent has)" if unserved else ""}
    more = "" if runs.complete else "+"
    parts = [
        f"{runs.states[state]}{more if state in ('parked', 'paused', 'stuck') else ''} {state}{remarks.get(state, '')}"
        for state in ("running", "parked", "queued", "paused", "stuck")
        if runs.states[state] or state != "paused"
    ]
    if runs.failed or runs.unindexed:
        parts.append(f"{sum(runs.failed.values())}{'+' if runs.unindexed else more} failed")
    return "runs: " + " · ".join(parts)


async def _schedules_line(mesh: Mesh, seen: Overview) -> str:
    """Format a line such as ``schedules: 3 active · 1 paused``, or return an empty string if there are none."""
    states = Counter(schedule.state for schedule in await mesh.schedules.all())
    unserved = ", ".join(
        f"{schedule.name} starts {schedule.target}" for schedule in await mesh.schedules.unserved(seen.agents)
    )
    remark = f" (! {unserved}, which no live agent has)" if unserved else ""
    return "schedules: " + " · ".join(f"{states[state]} {state}" for state in sorted(states)) + remark if states else ""


async def server_of(mesh: Mesh) -> dict[str, Any]:
    """Return the flavor, version and uptime of the first shard's server, and the primaries if there are several."""
    servers = await mesh.store.server_info()
    if not servers:
        return {"flavour": "fakeredis", "version": "", "uptime": None}
    details = next(iter(servers.values()))
    flavour = "valkey" if "valkey_version" in details else "redis"
    version = details.get("valkey_version") or details.get("redis_version", "?")
    return {"flavour": flavour, "version": version, "uptime": int(details.get("uptime_in_seconds", 0))} | (
        {"primaries": [mesh.store.server_name(address) for address in servers]} if mesh.store.servers.primaries else {}
    )


def headline(mesh: Mesh, server: dict[str, Any], seen: Overview) -> str:
    states = seen.states()
    order = ["ready", *sorted(state for state in states if state != "ready")]
    agents = ", ".join(
        f"{states.get(state, 0)}{' agent' + 's' * (states.get(state, 0) != 1) if not n else ''} {state}"
        for n, state in enumerate(order)
    )
    up = f" · up {duration(server['uptime'])}" if server["uptime"] is not None else ""
    version = f"{server['flavour']} {server['version']}".strip()
    primaries = f" · primaries {' '.join(server['primaries'])}" if "primaries" in server else ""
    return f"{mesh.namespace} · {mesh.store.where}{primaries} · {version}{up} · {agents}"


def row(status: CapabilityStatus, rates: dict[str, Rates] | None) -> Sequence[str]:
    rate = (rates or {}).get(status.capability)
    remark = ""
    if status.paused_by:
        remark = f"‖ paused by {status.paused_by}"
    elif not status.agents and (status.waiting or status.delayed or status.running):
        remark = "! no live agent offers this"
    return (
        status.capability,
        str(status.waiting),
        str(status.running),
        str(status.delayed),
        str(status.dead),
        duration(status.oldest) or "-",
        _rate(rate.entered if rate else None),
        _rate(rate.left if rate else None),
        str(status.agents),
        remark,
    )


def footer(seen: Overview) -> str:
    parts = []
    if seen.known > len(seen.capabilities):
        parts.append(f"showing {len(seen.capabilities)} of about {seen.known} capabilities, those of live agents first")
    if seen.next_due is not None:
        parts.append(f"next delayed task in {duration(seen.next_due)}")
    if seen.unsorted:
        parts.append("delayed task counts are estimates")
    if seen.refused:
        parts.append(
            "flow boundaries reached: " + ", ".join(f"{guard} {count}" for guard, count in sorted(seen.refused.items()))
        )
    if seen.inboxes:
        parts.append(f"{seen.inboxes} waiting in agent inboxes")
    return " · ".join(parts)


def _rate(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f}" if value < 1000 else f"{value:.0f}"


def as_json(
    mesh: Mesh, server: dict[str, Any], seen: Overview, rates: dict[str, Rates] | None, runs: RunNumbers
) -> dict[str, Any]:
    """Return the object that `info --json` prints."""
    return {
        "mesh": mesh.namespace,
        "url": mesh.store.where,
        "server": server,
        "at_ms": seen.now_ms,
        "agents": seen.states(),
        "capabilities": {
            status.capability: {
                "waiting": status.waiting,
                "running": status.running,
                "delayed": status.delayed,
                "dead": status.dead,
                "oldest_seconds": status.oldest,
                "agents": status.agents,
                "paused_by": status.paused_by or None,
                "in_per_second": _rounded(rates, status.capability, "entered"),
                "out_per_second": _rounded(rates, status.capability, "left"),
            }
            for status in seen.capabilities
        },
        "capabilities_known": seen.known,
        "delayed": seen.delayed,
        "next_due_seconds": seen.next_due,
        "inboxes_waiting": seen.inboxes,
        "refused": dict(seen.refused),
        "unreadable": list(seen.unreadable),
        "gossip": convergence(status.fields.get("root", "") for status in seen.agents),
        "runs": {
            **runs.states,
            "failed": sum(runs.failed.values()),
            "failed_complete": runs.complete and not runs.unindexed,
            "nobody": dict(runs.nobody),
            "complete": runs.complete,
        },
    }


def _rounded(rates: dict[str, Rates] | None, capability: str, which: str) -> float | None:
    rate = (rates or {}).get(capability)
    return None if rate is None else round(getattr(rate, which), 2)


@command(looks=True, epilog="Press Ctrl-C to stop. Without a terminal, each refresh prints a table or a JSON object.")
@click.option("--interval", type=DURATION, default="1s", show_default=True, help="Time between refreshes.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N refreshes.")
async def top_command(mesh: Mesh, out: Output, interval: float, count: int | None) -> None:
    """Show a live view of queues and agents."""
    server = await server_of(mesh)
    earlier = await mesh.status.overview()
    with _live(out) as draw:
        for _ in itertools.count() if count is None else range(count):
            await asyncio.sleep(max(0.1, interval))
            seen = await mesh.status.overview()
            rates = seen.rates(earlier)
            runs = await mesh.runlist.numbers()
            server["uptime"] = None if server["uptime"] is None else server["uptime"] + interval
            if out.json:
                out.lines([as_json(mesh, server, seen, rates, runs)])
            else:
                draw(_screen(mesh, out, server, seen, rates, runs))
            earlier = seen


def _screen(
    mesh: Mesh, out: Output, server: dict[str, Any], seen: Overview, rates: dict[str, Rates], runs: RunNumbers
) -> list[str]:
    rows = [row(status, rates) for status in seen.capabilities if not status.idle]
    agents = [
        (
            status.id,
            status.state,
            f"{status.busy}/{status.slots}",
            _bar(status.busy, status.slots),
            " ".join(status.capabilities),
        )
        for status in sorted(seen.agents, key=lambda status: status.id)
    ]
    return [
        headline(mesh, server, seen),
        "",
        *out.tabular(COLUMNS, rows, right=COLUMNS[1:9]),
        footer(seen),
        *([runs_line(runs)] if runs.any else []),
        "",
        *out.tabular(("AGENT", "STATE", "BUSY", "", "CAPABILITIES"), agents, right=["BUSY"]),
    ]


def _bar(busy: int, slots: int, width: int = 16) -> str:
    full = round(width * min(1.0, busy / max(1, slots)))
    return "█" * full + "·" * (width - full)


@contextmanager
def _live(out: Output) -> Iterator[Callable[[list[str]], object]]:
    """Provide a function that redraws the screen on a terminal, and appends it elsewhere."""

    def append(lines: list[str]) -> None:
        for line in lines:
            out.line(line)

    if not out.tty or out.json or find_spec("rich") is None:
        yield append
        return
    from rich.live import Live
    from rich.text import Text

    with Live(auto_refresh=False, screen=True, transient=True) as live:
        yield lambda lines: live.update(Text.from_ansi("\n".join(map(out.safe, lines))), refresh=True)
