"""`trace` and `events`: everything that one call caused, as a tree; and the events of the mesh, live."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.list_options import since_option, start_of
from streammesh.cli.output import Output, milliseconds
from streammesh.cli.session import command
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.inspection.trace import Traced


BAD = frozenset(("failed", "dead", "died", "boundary", "not_understood", "expired", "cancelled", "stuck"))


@command(looks=True, epilog="Example: streammesh trace digest-17 --json | jq '.. | select(.error?) | .error'")
@click.argument("correlation")
async def trace(mesh: Mesh, out: Output, correlation: str) -> int:
    """Show everything that one task, message or run caused, as one tree: tasks, messages, runs, votes, auctions.

    CORRELATION is the id of what began it, or of a task or run somewhere in it. Exit code 4 when nothing is known of
    it.
    """
    from streammesh.inspection.trace import Traces

    top = await Traces(mesh.store, mesh.keys).read(correlation)
    if out.json:
        out.object(top.json())
    elif out.quiet:
        for one in top.walk():
            out.line(one.id)
    else:
        _show(out, top)
    return 0


def _times(one: Traced, first: float | None) -> str:
    """When it began, counted from the root, and how long it took."""
    began, ended = milliseconds(one.at or None), milliseconds(one.ended or None)
    if began is None:
        return ""
    after = f"+{duration((began - first) / 1000)}" if first is not None and began > first else ""
    return ", ".join(filter(None, [after, f"took {duration((ended - began) / 1000)}" if ended else ""]))


def _folded(children: list[Traced]) -> list[tuple[Traced, int]]:
    """Children in their order, each with its number: those in a row that differ in nothing but their ids are one."""
    found: list[tuple[Traced, int]] = []
    for one in children:
        like = found[-1][0] if found else None
        if like and not (one.children or one.error or like.children or like.error) and _look(one) == _look(like):
            found[-1] = like, found[-1][1] + 1
        else:
            found.append((one, 1))
    return found


def _look(one: Traced) -> tuple[str, ...]:
    return one.kind, one.name, one.state, one.to, *one.agents


def _show(out: Output, top: Traced) -> None:
    first = milliseconds(top.at or None)
    stack: list[tuple[Traced, int, str, str]] = [(top, 1, "", "")]
    while stack:
        one, count, lead, below = stack.pop()
        state = out.style(one.state, fg="red") if one.state in BAD else out.state(one.state)
        to = one.to.removeprefix("agent ") if one.kind == "message" else ""
        who = " ".join(dict.fromkeys(one.agents)) or to
        parts = [
            out.style(one.kind, bold=True),
            one.name,
            one.id,
            state,
            f"on {who}" if who else "",
            _times(one, first),
            f"and {count - 1} more like it" if count > 1 else "",
        ]
        error = f": {one.error}" if one.error else ""
        out.line(lead + "  ".join(part for part in parts if part) + error)
        children = _folded(one.children)
        for number, (child, count) in reversed(list(enumerate(children))):
            last = number == len(children) - 1
            stack.append((child, count, below + ("└─ " if last else "├─ "), below + ("   " if last else "│  ")))


def _types(ctx: click.Context, param: click.Parameter, begun: str) -> list[str]:
    from streammesh.wire.event_types import EVENTS

    return [kind for kind in EVENTS if kind.startswith(begun)]


@command(looks=True, epilog="Example: streammesh events --follow --type boundary.reached --json")
@click.option("--follow", "-f", is_flag=True, help="Go on with new events, until interrupted.")
@click.option(
    "--type",
    "-t",
    "kind",
    metavar="TYPE",
    help="Only of this type, such as task.dead; `task.` means all of tasks.",
    shell_complete=_types,
)
@click.option("--correlation", metavar="ID", help="Only of this flow.")
@click.option("--capability", "-c", metavar="NAME", help="Only of this capability.")
@since_option("Begin with events of the last so long, or from then on (default: all that are kept).")
async def events(
    mesh: Mesh,
    out: Output,
    follow: bool,
    kind: str | None,
    correlation: str | None,
    capability: str | None,
    since: float | datetime | None,
) -> None:
    """Print what happened in the mesh: deaths, retries, cancels, votes, auctions, boundaries. About 10,000 are kept.

    With --follow and without --since, only what happens from now on.
    """
    from streammesh.cli.follow import events as tail

    await tail(mesh, out, capability, await start_of(mesh, since), follow, kind=kind, correlation=correlation)


trace_command = trace
events_command = events
