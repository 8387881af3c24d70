"""`bulk`: what was done to all that matched a filter, and how far it has come."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Refused
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@click.group("bulk", cls=Noun)
def bulk_command() -> None:
    """Acts on all that match: `dead replay`, `dead rm` and `task cancel` with a filter begin them."""


@command(bulk_command, looks=True, name="ls")
@limit_option(100)
async def ls(mesh: Mesh, out: Output, limit: int) -> None:
    """List those of the last week, newest first."""
    acts = await mesh.bulk.all(limit)
    if out.listed(acts, asdict, lambda one: one.id):
        return
    now = await mesh.status.now_ms()
    rows = [
        (
            one.id,
            one.verb,
            one.state,
            f"{one.done} of {one.count}",
            str(one.refused),
            out.moment(one.began_at, now),
            one.by,
            one.choice,
        )
        for one in acts
    ]
    heads = ("ID", "ACT", "STATE", "DONE", "REFUSED", "BEGAN", "BY", "WHICH")
    out.table(heads, rows, right=["DONE", "REFUSED"], empty="no bulk acts in the last week")


@command(bulk_command, looks=True)
@click.argument("id")
async def show(mesh: Mesh, out: Output, id: str) -> None:
    """One of them: how many are done, and how many could not be."""
    one = await mesh.bulk.get(id)
    if out.json:
        out.object(asdict(one))
        return
    now = await mesh.status.now_ms()
    moments = ("began_at", "finished_at")
    out.pairs([(name, out.moment(said, now) if name in moments else said) for name, said in asdict(one).items()])


@command(bulk_command)
@click.argument("id")
async def stop(mesh: Mesh, out: Output, id: str) -> None:
    """Let the rest be as it is."""
    if not await mesh.bulk.stop(id, by="cli"):
        raise Refused(f"bulk act {id} has ended already")
    out.line(id)
