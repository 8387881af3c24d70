"""The `bulk` commands, which track and stop bulk operations."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import WrongState
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@click.group("bulk", cls=Noun)
def bulk_command() -> None:
    """Track and stop bulk operations.

    `dead replay`, `dead rm` and `task cancel` start a bulk operation when you give them a filter.
    """


@command(bulk_command, looks=True, name="ls")
@limit_option(100)
async def ls(mesh: Mesh, out: Output, limit: int) -> None:
    """List the last week's bulk operations, newest first."""
    operations = await mesh.bulk.all(limit)
    if out.listed(operations, asdict, lambda operation: operation.id):
        return
    now = await mesh.status.now_ms()
    rows = [
        (
            operation.id,
            operation.verb,
            operation.state,
            f"{operation.done} of {operation.count}",
            str(operation.refused),
            out.moment(operation.began_at, now),
            operation.by,
            operation.choice,
        )
        for operation in operations
    ]
    columns = ("ID", "ACTION", "STATE", "DONE", "REFUSED", "STARTED", "BY", "FILTER")
    out.table(columns, rows, right=["DONE", "REFUSED"], empty="no bulk operations in the last week")


@command(bulk_command, looks=True)
@click.argument("id")
async def show(mesh: Mesh, out: Output, id: str) -> None:
    """Show the progress of a bulk operation."""
    operation = await mesh.bulk.get(id)
    if out.json:
        out.object(asdict(operation))
        return
    now = await mesh.status.now_ms()
    moments = ("began_at", "finished_at")
    out.pairs(
        [(name, out.moment(value, now) if name in moments else value) for name, value in asdict(operation).items()]
    )


@command(bulk_command)
@click.argument("id")
async def stop(mesh: Mesh, out: Output, id: str) -> None:
    """Stop a bulk operation, leaving the remaining items unchanged."""
    if not await mesh.bulk.stop(id, by="cli"):
        raise WrongState(f"bulk operation {id} has already finished, so it cannot be stopped")
    out.line(id)
