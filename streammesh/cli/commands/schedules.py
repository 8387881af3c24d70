"""The `schedule` commands, which manage cron and interval schedules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Missing
from streammesh.cli.list_options import limit_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, MOMENT, fields_argument, header_pairs, payload_of
from streammesh.cli.session import Noun, command
from streammesh.cli.task_options import deduplicated, task_options
from streammesh.store.lenient_replies import number, whole
from streammesh.text.commands import command_line, with_commands
from streammesh.wire.reserved_entry_fields import ATTEMPT_TIMEOUT, RETRY_LIMIT
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.scheduling.record import ScheduleRecord
    from streammesh.scheduling.schedules import Schedule


COLUMNS = ("SCHEDULE", "STATE", "STARTS", "WHEN", "NEXT", "LAST", "FIRED", "")


@click.group("schedule", cls=Noun)
def schedule_command() -> None:
    """Manage schedules that start workflows and tasks at set times."""


@command(
    schedule_command,
    unsafe=False,
    epilog="Example: streammesh schedule add morning folder=docs -w digest --cron '0 7 * * mon-fri' --tz Europe/Berlin",
)
@click.argument("name")
@fields_argument
@click.option("-w", "--workflow", metavar="NAME", help="Start a run of this workflow each time.")
@click.option("-t", "--task", metavar="CAPABILITY", help="Enqueue a task for this capability each time.")
@click.option("--cron", metavar="EXPRESSION", help="Cron expression, such as '0 7 * * mon-fri' or @daily.")
@click.option("--every", type=DURATION, metavar="DURATION", help="Interval, such as 15m, counted from --start or now.")
@click.option("--tz", default="UTC", show_default=True, metavar="ZONE", help="Time zone of --cron, such as Asia/Tokyo.")
@click.option("-p", "--payload", metavar="JSON|@FILE|-", help="Input as a JSON object. Fields override it.")
@click.option("--version", type=click.IntRange(1), default=1, metavar="N", help="Workflow version (default: 1).")
@click.option(
    "--overlap",
    type=click.Choice(["skip", "allow", "replace"]),
    default="skip",
    help="If the last occurrence is unfinished: skip the new one (the default), allow both, or replace the old one.",
)
@click.option(
    "--missed",
    type=click.Choice(["latest", "skip", "all"]),
    default="latest",
    help="Which missed occurrences to start late: the latest (the default), none (skip), or all (at most 100).",
)
@click.option("--start", type=MOMENT, metavar="ISO", help="Do not fire before this time.")
@click.option("--end", type=MOMENT, metavar="ISO", help="Do not fire after this time.")
@click.option("--jitter", type=DURATION, default=0.0, metavar="DURATION", help="Maximum random delay per occurrence.")
@click.option(
    "--deadline", type=DURATION, metavar="DURATION", help="Expire or cancel an occurrence this long after it is due."
)
@click.option(
    "--priority",
    type=click.Choice(["high", "normal", "low"]),
    default="normal",
    help="Priority level of each task (default: normal).",
)
@click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="Header of each occurrence. Repeatable.")
@task_options
async def add(mesh: Mesh, out: Output, name: str, fields: tuple[str, ...], payload: str | None, **options: Any) -> None:
    """Add a schedule, or update the schedule with this name."""
    deduplicated(options)
    options["headers"] = header_pairs(options["headers"])
    schedule = await mesh.schedule(name, input=payload_of(payload, fields), **options)
    record = await schedule.record()
    if out.json:
        out.object(_json(record) | {"verdict": schedule.verdict})
        return
    out.line(name)
    out.note(
        f"{schedule.verdict}; "
        + (f"next: {_local_and_utc(record, record.next_at)}" if record.next_at else f"it is {record.state}")
    )
    if not out.quiet and record in await mesh.schedules.unserved(await mesh.agents()):
        out.warn(f"no live agent has the {record.kind} {record.target}; scheduled work waits until one does")


@command(schedule_command, looks=True, name="ls")
async def ls(mesh: Mesh, out: Output) -> None:
    """List schedules by name."""
    records = await mesh.schedules.all()
    if not out.listed(records, _json, lambda record: record.name):
        now = await mesh.status.now_ms()
        agents = await mesh.agents()
        unserved, undeclared = await mesh.schedules.unserved(agents), await mesh.schedules.undeclared(agents)
        rows = [_row(out, record, now, record in unserved, record in undeclared) for record in records]
        none = with_commands("no schedules; add one: $(schedule add NAME -w WORKFLOW --cron '0 7 * * *')")
        out.table(COLUMNS, rows, right=["FIRED"], empty=none)


def _row(out: Output, record: ScheduleRecord, now: int, unserved: bool, undeclared: bool) -> tuple[str, ...]:
    remarks = [f"paused by {record.fields.get('paused')}"] if record.state == "paused" else []
    remarks += [f"{record.skipped} skipped"] if record.skipped else []
    remarks += [f"{record.missed} missed"] if record.missed else []
    remarks += ["! no live agent declares it"] if undeclared else []
    detail = f"! no live agent has {record.target}" if unserved else ", ".join(remarks)
    return (
        record.name,
        record.state,
        f"{record.kind} {record.target}",
        _when(record),
        "-" if record.state == "stopped" else out.moment(record.fields.get("next_at"), now) or "-",
        out.moment(record.fields.get("last_at"), now) or "-",
        str(record.fired),
        detail,
    )


@command(schedule_command, looks=True)
@click.argument("name")
async def show(mesh: Mesh, out: Output, name: str) -> None:
    """Show a schedule's settings, next occurrence and counters."""
    schedule = mesh.schedules.named(name)
    record = await schedule.record()
    if out.json:
        out.object(_json(record))
        return
    if out.quiet:
        out.line(record.state)
        return
    fields = record.fields
    unserved = record in await mesh.schedules.unserved(await mesh.agents())
    version = f" version {fields['version']}" if fields.get("version", "1") != "1" else ""
    out.pairs(
        [
            ("name", record.name),
            ("state", record.state),
            ("", f"! no longer declared by {fields['declared']}" if record.state == "stopped" else ""),
            ("paused by", fields.get("paused")),
            ("starts", f"{record.kind} {record.target}{version}"),
            ("", "! no live agent has it" if unserved else ""),
            ("input", fields.get("input")),
            ("when", _when(record)),
            ("from", fields.get("start")),
            ("until", fields.get("end")),
            ("jitter", f"up to {fields['jitter']} s" if "jitter" in fields else ""),
            ("overlap", fields.get("overlap")),
            ("missed", fields.get("missed")),
            ("priority", "" if record.priority == "normal" else record.priority),
            ("deadline", f"{fields['deadline']} s" if "deadline" in fields else ""),
            ("headers", fields.get("headers")),
            ("key", fields.get("key")),
            ("cost", fields.get("cost")),
            ("attempt timeout", f"{fields[ATTEMPT_TIMEOUT]} s" if ATTEMPT_TIMEOUT in fields else ""),
            ("retry limit", fields.get(RETRY_LIMIT)),
            ("unique", fields.get("unique", "").rpartition(" ")[2]),
            ("debounce", f"{whole(fields['debounce'].split()[0]) / 1000:g} s" if "debounce" in fields else ""),
            ("next", _local_and_utc(record, record.next_at) if record.next_at else ""),
            ("last", f"{record.last} at {fields['last_at']}" if record.last else ""),
            ("declared by", fields.get("declared")),
            ("so far", f"{record.fired} started, {record.skipped} skipped, {record.missed} missed"),
        ]
    )


@command(schedule_command, looks=True, name="next")
@click.argument("name")
@limit_option(5, 1000, "Number of occurrences.")
async def next_(mesh: Mesh, out: Output, name: str, limit: int) -> None:
    """List a schedule's next occurrences in its time zone and in UTC."""
    schedule = mesh.schedules.named(name)
    times = await schedule.next(limit)
    record = await schedule.record()
    if out.json:
        out.lines(
            {"at": at.isoformat(), "utc": _utc(at), "id": f"{name}~{at.astimezone(UTC):%Y%m%dT%H%M%SZ}"} for at in times
        )
        return
    now = await mesh.status.now_ms()
    rows = [(_local(at), _utc(at), out.moment(at.timestamp() * 1000, now) if out.tty else "") for at in times]
    out.table((f"IN {record.rhythm.tz}", "IN UTC", ""), rows)
    if record.state != "active":
        until = "an agent declares it" if record.state == "stopped" else "it is resumed"
        out.note(f"{name} is {record.state}" + (f": it starts nothing until {until}" if times else ""))


_NAMES = click.argument("names", metavar="NAME...", nargs=-1, required=True)
_BY = click.option("--by", default="cli", metavar="WHO", help="Name shown by `schedule show` and in events.")


async def _apply(mesh: Mesh, out: Output, names: tuple[str, ...], action: Callable[[Schedule], Awaitable[str]]) -> None:
    """Apply the action and print one line per schedule. Raises ScheduleNotFound at the first unknown name."""
    for name in names:
        verdict, _, state = (await action(mesh.schedules.named(name))).partition(" ")
        out.item({"name": name, "verdict": verdict, **({"state": state} if state else {})}, name)
        if verdict == "unchanged":
            out.note(f"schedule {name} is {state}: nothing was changed")


@command(schedule_command)
@_NAMES
@_BY
async def pause(mesh: Mesh, out: Output, names: tuple[str, ...], by: str) -> None:
    """Pause schedules. Work that has already started continues."""
    await _apply(mesh, out, names, lambda schedule: schedule.pause(by=by))


@command(schedule_command)
@_NAMES
@_BY
async def resume(mesh: Mesh, out: Output, names: tuple[str, ...], by: str) -> None:
    """Resume schedules. Occurrences during the pause are not caught up."""
    await _apply(mesh, out, names, lambda schedule: schedule.resume(by=by))


@command(schedule_command)
@click.argument("names", metavar="[NAME...]", nargs=-1)
@click.option("--stale", is_flag=True, help="Remove the schedules that were deleted from their agent's code.")
@_BY
async def rm(mesh: Mesh, out: Output, names: tuple[str, ...], stale: bool, by: str) -> None:
    """Remove schedules. Work that has already started continues."""
    if bool(names) == stale:
        raise click.UsageError("select the schedules to remove: give either schedule names or --stale, but not both")
    found = await mesh.schedules.stale(await mesh.agents()) if stale else []
    for name in names or [record.name for record in found]:
        if not await mesh.schedules.named(name).remove(by=by):
            raise Missing(f"there is no schedule {name}; see `{command_line('schedule ls')}`")
        out.item({"name": name, "verdict": "ok"}, name)


@command(
    schedule_command,
    name="run-now",
    unsafe=False,
    epilog="The new run or task becomes the schedule's `last`, which --overlap checks at the next occurrence.",
)
@click.argument("name")
@_BY
async def run_now(mesh: Mesh, out: Output, name: str, by: str) -> None:
    """Fire a schedule now, ignoring overlap, and print the run or task ID."""
    schedule = mesh.schedules.named(name)
    id = await schedule.run_now(by=by)
    if out.json:
        out.object({"name": name, "id": id, "kind": (await schedule.record()).kind})
    else:
        out.line(id)


def _when(record: ScheduleRecord) -> str:
    if "cron" in record.fields:
        return f"{record.fields['cron']} ({record.fields.get('tz', 'UTC')})"
    return f"every {duration(number(record.fields.get('every')))}" if "every" in record.fields else ""


def _local_and_utc(record: ScheduleRecord, at: datetime) -> str:
    """Format a time in the schedule's time zone, followed by UTC if the zone differs."""
    from zoneinfo import ZoneInfo

    tz = record.rhythm.tz
    return _utc(at) if tz == "UTC" else f"{_local(at.astimezone(ZoneInfo(tz)))} ({_utc(at)})"


def _local(at: datetime) -> str:
    return at.strftime("%a %Y-%m-%d %H:%M:%S %z")


def _utc(at: datetime) -> str:
    return at.astimezone(UTC).isoformat().replace("+00:00", "Z")


def _json(record: ScheduleRecord) -> dict[str, Any]:
    from streammesh.cli.views.task_json import decoded

    fields = record.fields
    return {
        "name": record.name,
        "state": record.state,
        record.kind: record.target,
        "input": decoded(fields.get("input", "{}")),
        "cron": fields.get("cron"),
        "every_seconds": whole(fields["every"]) if "every" in fields else None,
        "tz": fields.get("tz", "UTC"),
        "overlap": fields.get("overlap"),
        "missed": fields.get("missed"),
        "priority": record.priority,
        "deadline_seconds": record.deadline,
        "headers": decoded(fields.get("headers", "{}")),
        "key": fields.get("key"),
        "cost": number(fields["cost"]) if "cost" in fields else None,
        "attempt_timeout": number(fields[ATTEMPT_TIMEOUT]) if ATTEMPT_TIMEOUT in fields else None,
        "retry_limit": whole(fields[RETRY_LIMIT]) if RETRY_LIMIT in fields else None,
        "unique": fields.get("unique", "").rpartition(" ")[2] or None,
        "debounce_seconds": whole(fields["debounce"].split()[0]) / 1000 if "debounce" in fields else None,
        "start": fields.get("start"),
        "end": fields.get("end"),
        "jitter_seconds": number(fields.get("jitter")),
        "next": _utc(record.next_at) if record.next_at else None,
        "last": record.last or None,
        "last_at": fields.get("last_at"),
        "fired": record.fired,
        "skipped": record.skipped,
        "missed_count": record.missed,
    }
