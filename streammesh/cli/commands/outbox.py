"""The `outbox` commands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed
from streammesh.cli.exit_codes import Missing, WrongState
from streammesh.cli.list_options import start_of, time_option
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command
from streammesh.text.commands import command_line

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@click.group("outbox", cls=Noun)
def outbox_command() -> None:
    """Recover the lost rows of SQL outboxes, and retire outboxes.

    `streammesh doctor` shows each outbox's name and health.
    """


@command(outbox_command, epilog="Stop its relays first, or they report again. The database is not changed.")
@click.argument("name")
async def forget(mesh: Mesh, out: Output, name: str) -> None:
    """Remove a retired outbox from `doctor`, the metrics and the alerts."""
    from streammesh.inspection.outbox_reports import forget_outbox

    if not await forget_outbox(mesh.store, mesh.keys, name):
        raise _unknown(name)
    out.report({"forgotten": name}, f"forgot the outbox {name}")


@command(
    outbox_command,
    epilog="A relay does the work, so one must be running. Rows are sent in their original order, and their work gets "
    "its original idempotency keys.",
)
@click.argument("name")
@click.option("--resend", is_flag=True, help="Send the lost rows again.")
@click.option("--dismiss", is_flag=True, help="Delete the lost rows. Their work does not happen again.")
@click.option("--dry-run", is_flag=True, help="List the lost rows without changing anything.")
@click.option("--id", "ids", multiple=True, metavar="ID", help="Only the rows of this task, run or signal. Repeatable.")
@click.option("--name", "names", multiple=True, help="Only this capability, workflow or signal name. Repeatable.")
@time_option("--since", "Only rows written within this duration or since this time.")
@time_option("--until", "Only rows written longer ago, or before this time.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
async def recover(
    mesh: Mesh, out: Output, name: str, resend: bool, dismiss: bool, dry_run: bool, yes: bool, **filters: Any
) -> None:
    """Send again or dismiss the rows that Redis has lost, or that went to another mesh.

    A relay repairs a loss of up to ten minutes by itself. Selecting a run's start also selects its signals.
    """
    from streammesh.inspection.outbox_reports import read_outboxes

    if (resend and dismiss) or not (resend or dismiss or dry_run):
        raise click.UsageError("pass either --resend or --dismiss; --dry-run shows the lost rows first")
    if name not in [outbox.report.name for outbox in await read_outboxes(mesh.store, mesh.keys, 0)]:
        raise _unknown(name)
    action, selects = "resend" if resend else "dismiss", any(value not in (None, ()) for value in filters.values())
    lost = await _find(mesh, out, name, filters if selects else None, lists=dry_run or not yes)
    if not out.json and lost["rows"] and (dry_run or not yes):
        _describe(out, lost)
    if lost["rows"] and not dry_run:
        confirmed(action, lost["rows"], "lost rows", yes)
        positions = [item["position"] for item in lost["items"]] if selects else None
        lost |= await _ask(mesh, name, f"{action} some" if selects else action, positions=positions)
    if out.json:
        out.object({"outbox": name, "action": None if dry_run else action, **lost})
    elif not lost["rows"]:
        out.line(f"the outbox {name} has no lost rows{' that match' * selects}")
    elif dry_run:
        out.note(f"nothing was changed; run {command_line('outbox recover', name)} with --resend or --dismiss")
    else:
        out.line(f"{'the relay sends again' if resend else 'dismissed'} {_rows(lost['rows'])}")


async def _find(
    mesh: Mesh, out: Output, name: str, filters: Mapping[str, Any] | None, *, lists: bool
) -> dict[str, Any]:
    """Return the counts of the selected rows. With ``filters`` or ``lists``, ``items`` describes each one."""
    if not (filters or lists):
        return await _ask(mesh, name, "count")
    items: list[dict[str, Any]] = []
    while True:
        page = await _ask(mesh, name, "list", after=items[-1]["position"] if items else 0)
        items += page["items"]
        if not page["more"]:
            break
        out.note(f"read {_rows(len(items))} so far")
    items = await _selected(mesh, items, filters) if filters else items
    first, last = (items[at]["position"] / 1e6 if items else None for at in (0, -1))
    kinds = dict(Counter(f"{item['verb']} {item['name']}" for item in items).most_common(20))
    return {"rows": len(items), "first_sent": first, "last_sent": last, "kinds": kinds, "items": items}


async def _selected(mesh: Mesh, items: list[dict[str, Any]], filters: Mapping[str, Any]) -> list[dict[str, Any]]:
    ids, names = {*filters["ids"]}, {*filters["names"]}
    # After a mistyped dismissal, the next command would resend that row.
    for option, given, fields in (("--id", ids, ("id", "run")), ("--name", names, ("name",))):
        if unknown := given - {item[field] for item in items for field in fields if item[field]}:
            raise Missing(f"no lost row matches {option} {min(unknown)!r}, so nothing was changed; see --dry-run")
    since, until = [await start_of(mesh, filters[bound]) for bound in ("since", "until")]
    chosen, started = [], set[str]()
    for item in items:
        matches = (not ids or ids & {item["id"], item["run"]}) and (not names or item["name"] in names)
        in_time = (not since or item["time"] >= since.timestamp()) and (not until or item["time"] < until.timestamp())
        if (matches and in_time) or item["run"] in started:
            chosen.append(item)
            started |= {item["run"]} if item["verb"] == "start" else set()
    return chosen


async def _ask(mesh: Mesh, name: str, action: str, **fields: Any) -> dict[str, Any]:
    from streammesh.inspection.outbox_requests import RECOVER_S, ask

    answer = await ask(mesh.store, mesh.keys, name, {"action": action, **fields}, RECOVER_S)
    if answer is None:
        raise WrongState(
            f"no relay of the outbox {name} has answered in {RECOVER_S:g} s; {command_line('doctor')} shows whether "
            "one is working, and whether rows are still lost"
        )
    if "error" in answer:
        raise WrongState(f"the relay of the outbox {name} has changed nothing: {answer['error']}")
    return answer


def _describe(out: Output, lost: Mapping[str, Any]) -> None:
    if items := lost.get("items", []):
        fields = "verb", "name", "id", "run", "seq", "reason"
        rows = [[out.moment(1000 * item["time"]), *(item[field] for field in fields)] for item in items]
        out.table(["WRITTEN", *map(str.upper, fields)], rows)
        out.line()
    if any(item["reason"] == "expired" for item in items):
        out.warn("an expired task may have succeeded; if you resend it, it expires and its on_failure task runs")
    first, last = (out.moment(1000 * lost[name]) for name in ("first_sent", "last_sent"))
    out.pairs([("lost", _rows(lost["rows"])), ("first sent", first), ("last sent", last), *lost["kinds"].items()])
    if (others := lost["rows"] - sum(lost["kinds"].values())) > 0:
        out.note(f"the kinds of {_rows(others)} are not shown")


def _rows(count: int) -> str:
    return f"{count} row{'s' * (count != 1)}"


def _unknown(name: str) -> Missing:
    return Missing(f"no relay has reported an outbox named {name!r}; {command_line('doctor')} lists the outboxes")
