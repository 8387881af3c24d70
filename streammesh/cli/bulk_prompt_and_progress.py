"""Parts of the commands that act on all that match a filter: the question before, and the way to the end."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


BULK = "With a filter it is a bulk act: agents go on with it when this command is interrupted. See streammesh bulk."


def confirmed(verb: str, count: int, what: str, yes: bool) -> None:
    """Ask before something is done to many, unless ``yes`` was given. Raises Ended, or UsageError where nobody can be
    asked."""
    if yes:
        return
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise click.UsageError(f"{count} {what} are meant; say --yes to {verb} them, or --dry-run to see them")
    if not click.confirm(f"{verb} {count} {what}?", err=True):
        raise Ended("nothing was done", 1)


async def follow_act(mesh: Mesh, out: Output, act: str, count: int) -> AsyncIterator[tuple[str, str]]:
    """Carry out a bulk act; gives the id of each thing and its outcome."""
    said = 0
    async for one in mesh.bulk.carry_out(act):
        said += 1
        yield one
    if said < count:
        out.note(f"{count - said} were done by agents meanwhile; streammesh bulk show {act}")
