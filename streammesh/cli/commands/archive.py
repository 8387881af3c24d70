"""The `archive` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@click.group("archive", cls=Noun)
def archive_command() -> None:
    """Turn off the archive of finished runs.

    An agent that has external storage turns the archive on.
    """


@command(archive_command, epilog="First remove STREAMMESH_STORAGE_URL from every agent, or the archive turns on again.")
async def off(mesh: Mesh, out: Output) -> None:
    """Let finished runs expire without being archived, including those that wait. Archived runs are not deleted."""
    from streammesh.runs.archiver import turn_off

    count = await turn_off(mesh.store, mesh.keys)
    if out.json:
        out.object({"unarchived": count})
    else:
        out.line(f"the archive is off; waiting runs that will not be archived: {count}")
