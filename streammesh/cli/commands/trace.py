"""The `trace` and `events` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.list_options import start_of, time_option
from streammesh.cli.output import Output, milliseconds
from streammesh.cli.session import command
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.inspection.trace import Traced


FAILURE_STATES = frozenset(("failed", "dead", "died", "boundary", "not_understood", "expired", "cancelled", "stuck"))


@command(looks=True, epilog="Example: streammesh trace digest-17 --json | jq '.. | select(.error?) | .error'")
@click.argument("correlation")
async def trace_command(mesh: Mesh, out: Output, correlation: str) -> int:
    """Show the tasks, messages, runs, votes and auctions of a trace as a tree.

    CORRELATION is the ID of the task, message or run that started the trace, or of any task or run in it. The exit
    code is 4 if the ID is unknown.
    """
    from streammesh.inspection.trace import Traces

    root = await Traces(mesh.store, mesh.keys).read(correlation)
    if out.json:
        out.object(root.json())
    elif out.quiet:
        for node in root.walk():
            out.line(node.id)
    else:
        _show(out, root)
    return 0


def _times(node: Traced, first: float | None) -> str:
    """Format a node's start time relative to the root, and its duration."""
    began, ended = milliseconds(node.at or None), milliseconds(node.ended or None)
    if began is None:
        return ""
    after = f"+{duration((began - first) / 1000)}" if first is not None and began > first else ""
    return ", ".join(filter(None, [after, f"took {duration((ended - began) / 1000)}" if ended else ""]))


def _folded(children: list[Traced]) -> list[tuple[Traced, int]]:
    """Collapse consecutive children that differ only in their IDs into (child, count) pairs."""
    found: list[tuple[Traced, int]] = []
    for node in children:
        previous = found[-1][0] if found else None
        if (
            previous
            and not (node.children or node.error or previous.children or previous.error)
            and _fold_key(node) == _fold_key(previous)
        ):
            found[-1] = previous, found[-1][1] + 1
        else:
            found.append((node, 1))
    return found


def _fold_key(node: Traced) -> tuple[str, ...]:
    return node.kind, node.name, node.state, node.to, *node.agents


def _show(out: Output, root: Traced) -> None:
    first = milliseconds(root.at or None)
    stack: list[tuple[Traced, int, str, str]] = [(root, 1, "", "")]
    while stack:
        node, count, lead, below = stack.pop()
        state = out.style(node.state, fg="red") if node.state in FAILURE_STATES else out.state(node.state)
        to = node.to.removeprefix("agent ") if node.kind == "message" else ""
        agents = " ".join(dict.fromkeys(node.agents)) or to
        parts = [
            out.style(node.kind, bold=True),
            node.name,
            node.id,
            state,
            f"on {agents}" if agents else "",
            _times(node, first),
            f"and {count - 1} more like it" if count > 1 else "",
        ]
        error = f": {node.error}" if node.error else ""
        out.line(lead + "  ".join(part for part in parts if part) + error)
        children = _folded(node.children)
        for number, (child, count) in reversed(list(enumerate(children))):
            last = number == len(children) - 1
            stack.append((child, count, below + ("└─ " if last else "├─ "), below + ("   " if last else "│  ")))


def _complete_event_type(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    from streammesh.wire.event_types import EVENTS

    return [kind for kind in EVENTS if kind.startswith(incomplete)]


@command(looks=True, epilog="Example: streammesh events --follow --type boundary.reached --json")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until interrupted.")
@click.option(
    "--type",
    "-t",
    "kind",
    metavar="TYPE",
    help="Filter by type, such as task.dead. Use `task.` for all task events.",
    shell_complete=_complete_event_type,
)
@click.option("--contains", "word", metavar="TEXT", help="Filter by text in the type or in any value.")
@click.option("--actions", is_flag=True, help="Print only the actions of operators.")
@click.option("--correlation", metavar="ID", help="Filter by correlation ID.")
@click.option("--capability", "-c", metavar="NAME", help="Filter by capability.")
@time_option("--since", "Start with the events within this duration or since this time (default: all stored events).")
async def events_command(
    mesh: Mesh,
    out: Output,
    follow: bool,
    kind: str | None,
    word: str | None,
    actions: bool,
    correlation: str | None,
    capability: str | None,
    since: float | datetime | None,
) -> None:
    """Print the event log: agent deaths, retries, operator actions, votes and more.

    The log keeps about 10,000 events. With --follow and without --since, only new events are printed.
    """
    from streammesh.cli.follow import events as tail
    from streammesh.inspection.event_listing import EventFilter

    wanted = EventFilter(kind or "", word or "", actions)
    await tail(mesh, out, capability, await start_of(mesh, since), follow, wanted, correlation)
