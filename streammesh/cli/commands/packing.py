"""The `packing` commands."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import click

from streammesh.cli.bulk_prompt_and_progress import progress_bar
from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh

#: How many errors `off` prints.
MAX_SHOWN = 10


@click.group("packing", cls=Noun)
def packing_command() -> None:
    """Turn the packing of old journals on or off.

    Agents pack a journal an hour after its run has succeeded, which saves Redis memory. `streammesh doctor` shows the
    setting.
    """


@command(
    packing_command,
    epilog="With a storage, clients need STREAMMESH_STORAGE_URL to read histories, and the storage must keep each "
    "run for its whole retention.",
)
async def on(mesh: Mesh, out: Output) -> None:
    """Let agents pack journals, and pack those that are already old enough. If it is interrupted, run it again."""
    from streammesh.runs.packing.switch import turn_on

    with progress_bar(out, 0) as advance:
        count = await turn_on(mesh.store, mesh.keys, partial(advance, "packing"))
    out.report({"packing": True, "packed": count}, f"packing is on; journals packed now: {count}")


@command(packing_command, epilog="Redis needs the memory for the unpacked journals. `streammesh prune` frees some.")
async def off(mesh: Mesh, out: Output) -> None:
    """Stop packing, and unpack every journal, as before you give up a storage. If it is interrupted, run it again."""
    from streammesh.runs.packing.switch import turn_off

    with progress_bar(out, 0) as advance:
        count, lost = await turn_off(mesh.store, mesh.keys, partial(advance, "unpacking"))
    out.report(
        {"packing": False, "unpacked": count, "unreadable": sorted(lost)}, f"packing is off; journals unpacked: {count}"
    )
    for error in [*lost.values()][:MAX_SHOWN]:
        out.warn(error)
    if lost:
        raise Ended(f"journals that stay packed because they cannot be read: {len(lost)}; --json lists the runs", 1)
