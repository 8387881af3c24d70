"""`task`: shows tasks and their outcomes, waits for them, cancels and repeats them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import BULK, confirmed, follow_act
from streammesh.cli.exit_codes import Missing, Refused
from streammesh.cli.list_options import limit_option, since_option, start_of, state_option
from streammesh.cli.output import Output, milliseconds
from streammesh.cli.param_types import DURATION, header_pairs
from streammesh.cli.session import Noun, command
from streammesh.cli.views.causes import unwanted
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.tasks.record import TaskRecord
from streammesh.cli.views.task_json import _JSON, _rank, decoded, record_json

HEADS = ("ID", "STATE", "CAPABILITY", "ATTEMPT", "AGENT", "ENQUEUED", "")
STATES = ("queued", "delayed", "running", "succeeded", "failed", "cancelled", "dead", "expired")
_MOMENTS = ("enqueued_at", "started_at", "finished_at", "due", "deadline")


@click.group("task", cls=Noun)
def task_command() -> None:
    """Look at tasks, wait for them, cancel them, run them again."""


@command(
    task_command,
    looks=True,
    name="ls",
    epilog="Ended tasks are found among the last ones of each capability and state.",
)
@state_option(STATES)
@click.option("--capability", "-c", metavar="NAME", help="Only of this capability.")
@click.option(
    "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Only with this header; may be repeated."
)
@since_option("Only those that were enqueued in the last so long, or from then on.")
@limit_option()
async def ls(
    mesh: Mesh,
    out: Output,
    states: tuple[str, ...],
    capability: str | None,
    headers: tuple[str, ...],
    since: float | datetime | None,
    limit: int,
) -> None:
    """List tasks, newest first."""
    from streammesh.inspection.list_filters import LOOKED_AT, states_of
    from streammesh.inspection.task_listing import TaskListing
    from streammesh.tasks.record import TaskState

    listed = await TaskListing(mesh.store, mesh.keys).tasks(
        states_of(states or None, TaskState),
        capability,
        limit,
        headers=header_pairs(headers),
        since=await start_of(mesh, since),
    )
    if out.json:
        out.lines(record_json(record) for record in listed.records)
    elif out.quiet:
        for record in listed.records:
            out.line(record.id)
    elif listed.records:
        now = await mesh.status.now_ms()
        out.table(HEADS, [_row(out, record, now) for record in listed.records], right=["ATTEMPT"])
    else:
        out.note("no tasks" + (" in that state" if states else ""))
    if len(listed.records) == limit:
        out.note(f"the newest {limit}; --limit shows more")
    elif not listed.complete:
        out.note(f"of the newest {LOOKED_AT:,}; there may be more: --capability NAME looks at one capability alone")


def _row(out: Output, record: TaskRecord, now: int) -> tuple[str, ...]:
    fields = record.fields
    about = fields.get("error", "")
    if record.state == "delayed" and fields.get("due"):
        about = " ".join(filter(None, [f"due {out.moment(fields['due'], now)}", about]))
    attempt = fields.get("attempt", "-")
    return (
        record.id,
        record.state,
        record.capability,
        attempt,
        record.agent or fields.get("to", "") or "-",
        out.moment(fields.get("enqueued_at"), now),
        about,
    )


@command(task_command, looks=True)
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
async def show(mesh: Mesh, out: Output, ids: tuple[str, ...]) -> None:
    """Everything the record of a task says."""
    now = await mesh.status.now_ms()
    for number, id in enumerate(ids):
        record = await mesh.queue.record(id)
        if out.json:
            out.lines([record_json(record)]) if len(ids) > 1 else out.object(record_json(record))
        elif out.quiet:
            out.line(record.fields.get("state", "?"))
        else:
            if number:
                out.line()
            out.pairs([("id", id), *_shown(out, record, now)])


def _shown(out: Output, record: TaskRecord, now: int) -> list[tuple[str, Any]]:
    pairs: list[tuple[str, Any]] = []
    for name in sorted(record.fields, key=_rank):
        text: Any = record.fields[name]
        if name in _MOMENTS:
            text = out.moment(text, now)
        elif name in _JSON and isinstance(decoded(text), dict | list):
            text = out.value(decoded(text))
        pairs.append((name, text))
    began, ended = (milliseconds(record.fields.get(name)) for name in ("started_at", "finished_at"))
    if began and ended:
        pairs.append(("took", duration((ended - began) / 1000)))
    return pairs


@command(task_command, looks=True)
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
async def explain(mesh: Mesh, out: Output, ids: tuple[str, ...]) -> None:
    """Why a task is not running, or what became of it: one line."""
    from streammesh.cli.views.causes import show_causes
    from streammesh.inspection.task_explain import TaskExplainer

    await show_causes(out, ids, TaskExplainer(mesh.store, mesh.keys).explain)


@command(task_command)
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
@click.option("--timeout", type=DURATION, metavar="DURATION", help="Wait at most so long (exit 5; the task goes on).")
async def wait(mesh: Mesh, out: Output, ids: tuple[str, ...], timeout: float | None) -> int:
    """Wait for tasks and print their results; exits 1 when one did not succeed."""
    from streammesh.cli.commands.enqueue import await_outcomes

    return await await_outcomes(mesh, out, ids, timeout)


@command(task_command, epilog=BULK)
@click.argument("ids", metavar="[ID]...", nargs=-1)
@state_option(("queued", "delayed", "running"))
@click.option("--capability", "-c", metavar="NAME", help="All of this capability.")
@click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="All with this header; may be repeated.")
@since_option("All that were enqueued in the last so long, or from then on.")
@click.option("--all", "everything", is_flag=True, help="All that have not ended (and pass the filters).")
@click.option("--dry-run", is_flag=True, help="Show which, and do nothing.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask.")
async def cancel(
    mesh: Mesh, out: Output, ids: tuple[str, ...], everything: bool, dry_run: bool, yes: bool, **filters: Any
) -> None:
    """Cancel tasks, by their ids or by a filter: waiting ones at once, running ones as soon as their agent can stop
    them."""
    given = {name: value for name, value in filters.items() if value}
    if bool(ids) == bool(given or everything):
        raise click.UsageError(
            "say which to cancel: ids, or a filter (--state --capability --header --since), or --all"
        )
    meaning = {"ok": "cancelled", "running": "is running; asked", "closed": "has ended already"}
    if ids:
        _tell(out, ids, await mesh.queue.cancel(ids, by="cli"), meaning)
        return
    found = await _unfinished(mesh, **filters)
    if dry_run:
        for id in found:
            out.line(id)
        out.note(f"{len(found)} would be cancelled")
        return
    if not found:
        out.note("no tasks are meant")
        return
    confirmed("cancel", len(found), "tasks", yes)
    choice = ", ".join(f"{name} {value}" for name, value in given.items()) or "all"
    act = await mesh.bulk.cancel(found, choice, by="cli")
    done = 0
    async for id, word in follow_act(mesh, out, act, len(found)):
        if not word.startswith(("closed", "missing")):
            done += 1
            out.lines([{"id": id, "verdict": word.partition(" ")[0]}]) if out.json else out.line(id)
    out.note(f"{done} cancelled, or asked to stop")


async def _unfinished(
    mesh: Mesh,
    states: tuple[str, ...],
    capability: str | None,
    headers: tuple[str, ...],
    since: float | datetime | None,
) -> list[str]:
    """The ids of the unfinished tasks that match."""
    from streammesh.inspection.list_filters import states_of
    from streammesh.inspection.task_listing import TaskListing
    from streammesh.tasks.record import TaskState

    every = TaskListing(mesh.store, mesh.keys).every(
        states_of(states or "open", TaskState),
        capability,
        headers=header_pairs(headers),
        since=await start_of(mesh, since),
    )
    return [id async for some in every for id in some]


@command(task_command)
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
async def retry(mesh: Mesh, out: Output, ids: tuple[str, ...]) -> None:
    """Run finished tasks again, under the same id and with a fresh budget."""
    words = await mesh.queue.retry(ids)
    _tell(out, ids, words, {"ok": "queued again", "open": "has not ended"})


@command(
    task_command,
    looks=True,
    epilog="Ctrl-C ends it. Enqueueing and success are not events (they would cost as much as the work): see `info`.",
)
@click.argument("id", required=False)
@click.option("--capability", "-c", metavar="NAME", help="Only events of this capability.")
@since_option("Begin with events of the last so long, or from then on.")
@click.option("--follow/--no-follow", "-f/-F", default=True, help="Go on with new events (the default).")
async def tail(
    mesh: Mesh, out: Output, id: str | None, capability: str | None, since: float | datetime | None, follow: bool
) -> int:
    """Follow what happens: retries, deaths, cancels of all tasks; or with ID, one task until it has ended."""
    from streammesh.cli.follow import events, until_ended

    if id is not None:
        return await until_ended(mesh, out, id)
    await events(mesh, out, capability, await start_of(mesh, since), follow)
    return 0


def _tell(out: Output, ids: tuple[str, ...], words: list[str], meaning: dict[str, str]) -> None:
    """One line for each; Missing or Refused when one could not be done."""
    missing, refused = [], []
    for id, word in zip(ids, words, strict=True):
        verdict, _, more = word.partition(" ")
        missing += [id] if verdict == "missing" else []
        refused += [f"{id} {meaning[verdict]} ({more})"] if verdict in ("closed", "open") else []
        refused += [f"{id} is a step: {unwanted(more)}"] if verdict == "unwanted" else []
        if out.json:
            out.lines([{"id": id, "verdict": verdict, **({"about": more} if more and more != id else {})}])
        elif verdict == "ok":
            out.line(id)
        elif verdict == "running":
            out.line(id)
            out.note(f"{id} {meaning[verdict]} {more} to stop it")
    if missing:
        raise Missing(f"there is no task {', '.join(missing)}: never enqueued in this mesh, or past its retention")
    if refused:
        raise Refused("; ".join(refused))


@command(task_command)
@click.argument("id", metavar="ID")
@click.option("--after", metavar="CURSOR", default="", help="Go on behind this place, as --json shows it.")
async def stream(mesh: Mesh, out: Output, id: str, after: str) -> int:
    """Show what a task gives out while it is at work, until it has ended: texts as they come, other values as JSON."""
    from streammesh.cli.follow import chunks

    return await chunks(out, mesh.task(id), after)
