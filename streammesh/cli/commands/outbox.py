"""The `outbox` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Missing
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@click.group("outbox", cls=Noun)
def outbox_command() -> None:
    """Manage the reports of SQL outboxes.

    `streammesh doctor` shows each outbox's name and health.
    """


@command(outbox_command, epilog="Stop its relays first, or they report again. The database is not changed.")
@click.argument("name")
async def forget(mesh: Mesh, out: Output, name: str) -> None:
    """Remove a retired outbox from `doctor`, the metrics and the alerts."""
    from streammesh.inspection.outbox_reports import forget_outbox

    if not await forget_outbox(mesh.store, mesh.keys, name):
        raise Missing(f"no relay has reported an outbox named {name!r}; streammesh doctor lists the outboxes")
    if out.json:
        out.object({"forgotten": name})
    else:
        out.line(f"forgot the outbox {name}")
