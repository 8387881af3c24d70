"""The confirmation prompt and progress reporting for commands that change everything matching a filter."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output
from streammesh.text.commands import command_line

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


BULK = "A filter starts a bulk operation, which agents finish if this command is interrupted. See `streammesh bulk`."


def confirmed(verb: str, count: int, what: str, yes: bool) -> None:
    """Ask for confirmation unless ``yes`` is set. Raise Ended if declined, or UsageError if there is no terminal."""
    if not yes:
        no_terminal = f"{count} {what} match; pass --yes to {verb} them, or --dry-run to list them"
        confirm("operation", f"{verb} {count} {what}?", no_terminal)


def confirm(action: str, question: str, no_terminal: str) -> None:
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise click.UsageError(no_terminal)
    if not click.confirm(question, err=True):
        raise Ended(f"the {action} was not confirmed, so nothing was changed", 1)


async def follow_act(mesh: Mesh, out: Output, act: str, count: int) -> AsyncIterator[tuple[str, str]]:
    """Execute a bulk operation, and yield the ID and outcome of each item."""
    reported = 0
    async for outcome in mesh.bulk.carry_out(act):
        reported += 1
        yield outcome
    if reported < count:
        out.note(f"agents processed the other {count - reported}; see: {command_line('bulk show', act)}")


def shows_progress(out: Output) -> bool:
    """Return whether to draw progress on stderr, which needs a terminal and the optional package rich."""
    return not out.quiet and sys.stderr.isatty() and find_spec("rich") is not None


@contextmanager
def progress_bar(out: Output, total: int, uncounted: str = "") -> Iterator[Callable[[str, int], object]]:
    """Show a bar on a terminal, or a counter if ``total`` is 0. The yielded function takes a phase and a count."""
    if not shows_progress(out):
        yield lambda phase, count: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        row = progress.add_task("searching", total=total or None)
        yield lambda phase, count: progress.update(row, description=phase, advance=0 if phase == uncounted else count)
