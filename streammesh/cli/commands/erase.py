"""The `erase` command."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed, progress_bar
from streammesh.cli.output import Output
from streammesh.cli.param_types import header_pairs
from streammesh.cli.session import command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.erasure.erasure import Erased

#: The kind of an item, as it is printed.
_KINDS = {"replaced": "run", "entry": "task", "letter": "dead-letter"}


@command(
    epilog="The command scans the key names and, with --header, reads the first line of every archived run. If it is "
    "interrupted, repeat it with the same filter. It does not rewrite the AOF, backups or logs: see "
    "docs/operations/erasing-data.md.",
)
@click.option(
    "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Erase the work with this header. Repeatable."
)
@click.option("--run", "runs", multiple=True, metavar="ID", help="Erase this run and what it started. Repeatable.")
@click.option("--task", "tasks", multiple=True, metavar="ID", help="Erase this task. Repeatable.")
@click.option(
    "--expired-events",
    is_flag=True,
    help="With --header, also delete the error texts of all expired tasks and runs from the event log.",
)
@click.option("--dry-run", is_flag=True, help="List the matches without changing anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
async def erase_command(
    mesh: Mesh,
    out: Output,
    headers: tuple[str, ...],
    runs: tuple[str, ...],
    tasks: tuple[str, ...],
    expired_events: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Permanently delete runs and tasks with all their data, from Redis and from the external storage.

    Open runs end without compensations, and running handlers are cancelled. Schedules with the --header are removed,
    unless an agent has declared them.
    """
    from streammesh.erasure.erasure import Erasure
    from streammesh.erasure.selection import Selection

    if bool(headers) == bool(runs or tasks):
        raise click.UsageError("select what to erase either with --header NAME=VALUE, or by ID with --run or --task")
    selection = Selection.of(header_pairs(headers), runs or None, tasks or None)
    erasure = Erasure(mesh.store, mesh.keys, selection, expired_events=expired_events)
    with progress_bar(out, 0) as erasure.on_progress:
        items = await erasure.find()
    if dry_run:
        listed = [{"kind": _KINDS.get(item.kind, item.kind), "id": item.id} for item in items if item.stamp is not None]
        listed[:0] = [{"kind": "schedule", "id": name} for name in erasure.schedules.names]
        if not out.listed(listed, dict, lambda item: item["id"]):
            for item in listed:
                out.line(f"{item['kind']} {item['id']}")
        erased = erasure.summary(items)
        out.note(f"would erase {_counts(erased)}")
    else:
        if not yes:
            out.note(f"found {_counts(erasure.summary(items))}")
        records = sum(item.stamp is not None for item in items) + erasure.summary(items).messages
        records += len(erasure.schedules.names)
        confirmed("erase", records, "records", yes)
        with progress_bar(out, len(items), uncounted="searching") as erasure.on_progress:
            erased = await erasure.carry_out(items)
        out.report(asdict(erased), f"erased {_counts(erased)}")
    for warning in erased.warnings:
        out.warn(warning)


def _counts(erased: Erased) -> str:
    counts = {"run": erased.runs, "task": erased.tasks, "archived run": erased.archived}
    counts["dead letter"] = erased.dead_letters
    if erased.outbox_rows:
        counts["outbox row"] = erased.outbox_rows
    if erased.messages:
        counts["topic message"] = erased.messages
    if erased.schedules:
        counts["schedule"] = erased.schedules
    return ", ".join(f"{count} {noun}{'' if count == 1 else 's'}" for noun, count in counts.items())
