"""The `prune` command."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed, progress_bar, shows_progress
from streammesh.cli.exit_codes import Ended
from streammesh.cli.list_options import start_of, time_option
from streammesh.cli.output import Output
from streammesh.cli.session import command
from streammesh.text.commands import with_commands
from streammesh.wire.times import iso

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.erasure.pruning import Pruned

_KEPT = {
    "needed": "because an open or failed run may need them",
    "failed": "failed runs, which you can still retry; to delete them, pass --state failed",
    "letter": "because they have a dead letter; remove them with `$(dead rm --free-records)`",
    "unarchived": "because they are not archived yet; set STREAMMESH_STORAGE_URL, or see `$(doctor)`",
    "busy": "because a unique key, an ordering key, a push notification or an unfinished operation depends on them",
}
_NO_DEDUPLICATION = "IDs stop deduplicating: enqueueing or starting one again repeats its work"


@command(
    epilog="The command keeps the tasks and children of open and failed runs, and tasks that have a dead letter. If "
    "the archive is on, it archives runs first. It works on a full server, and you can interrupt it at any time. "
    "Example: streammesh prune --older-than 1d --workflow ship_order --dry-run",
)
@time_option("--older-than", "Only work that ended longer ago than this, or before this time.")
@click.option(
    "--workflow",
    "-w",
    "workflows",
    multiple=True,
    metavar="NAME",
    help="Only runs of this workflow. Use NAME@2 for one version. Repeatable.",
)
@click.option(
    "--capability",
    "-c",
    "capabilities",
    multiple=True,
    metavar="NAME",
    help="Only tasks of this capability. Repeatable.",
)
@click.option(
    "--state",
    "-s",
    "states",
    multiple=True,
    type=click.Choice(["succeeded", "cancelled", "failed", "expired", "dead"]),
    help="Filter by state. Repeatable. Failed runs are deleted only with --state failed.",
)
@click.option("--dry-run", is_flag=True, help="Count the matches and estimate their size, without changing anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
async def prune_command(
    mesh: Mesh,
    out: Output,
    older_than: float | datetime | None,
    workflows: tuple[str, ...],
    capabilities: tuple[str, ...],
    states: tuple[str, ...],
    dry_run: bool,
    yes: bool,
) -> None:
    """Delete finished runs and tasks before their retention ends, to free memory. Their IDs stop deduplicating."""
    from streammesh.erasure.pruning import PruneFilter, Pruning

    if older_than is None and not (workflows or capabilities or states):
        raise click.UsageError(
            "select what to prune with --older-than, --workflow, --capability or --state; --older-than 0 selects all"
        )
    before = await start_of(mesh, older_than or 0.0)
    assert before is not None
    cutoff = iso(max(0, round(before.timestamp() * 1000)))
    filter = PruneFilter(cutoff, frozenset(workflows), frozenset(capabilities), frozenset(states))

    async def prune(dry_run: bool, total: int) -> Pruned:
        pruning = Pruning(mesh.store, mesh.keys, mesh.journal, filter, dry_run=dry_run)
        with progress_bar(out, total) as pruning.on_progress:
            return await pruning.run()

    total = 0
    # The bar needs the total.
    if dry_run or not yes or shows_progress(out):
        found = await prune(True, 0)
        total = found.counts.total()
        if dry_run or not total:
            _report(out, found, dry_run=dry_run)
            return
        if not yes:
            out.note(f"found {_totals(found)}; their {_NO_DEDUPLICATION}")
        confirmed("prune", total, "records", yes)
    pruned = await prune(False, total)
    _report(out, pruned, dry_run=False)
    if pruned.storage_error:
        raise Ended(f"the runs and large values that need the storage were kept: {pruned.storage_error}", 3)


def _report(out: Output, pruned: Pruned, *, dry_run: bool) -> None:
    from streammesh.inspection.server_memory import memory_text

    rows = [(*group, pruned.counts[group], size) for group, size in pruned.bytes.most_common()]
    if out.json:
        groups = [dict(zip(("kind", "name", "state", "count", "bytes"), row, strict=True)) for row in rows]
        totals = {"runs": _count(pruned, "run"), "tasks": _count(pruned, "task"), "bytes": pruned.bytes.total()}
        out.object({**totals, "groups": groups, "kept": {reason: pruned.kept[reason] for reason in _KEPT}})
        return
    if rows and not out.quiet:
        cells = [(*group, str(count), memory_text(size)) for *group, count, size in rows]
        out.table(("KIND", "NAME", "STATE", "COUNT", "SIZE"), cells, right=["COUNT", "SIZE"])
    out.line(f"{'would prune' if dry_run else 'pruned'} {_totals(pruned)}")
    for reason, text in _KEPT.items():
        if count := pruned.kept[reason]:
            out.note(f"kept {count} {with_commands(text)}")
    if rows:
        out.note(f"pruned {_NO_DEDUPLICATION}")


def _count(pruned: Pruned, kind: str) -> int:
    return sum(count for group, count in pruned.counts.items() if group[0] == kind)


def _totals(pruned: Pruned) -> str:
    from streammesh.inspection.server_memory import memory_text

    runs, tasks = (f"{n} {kind}{'' if n == 1 else 's'}" for kind in ("run", "task") for n in [_count(pruned, kind)])
    return f"{runs} and {tasks}, about {memory_text(pruned.bytes.total())}"
