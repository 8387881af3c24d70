"""The `outbox` commands."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed
from streammesh.cli.exit_codes import Missing, WrongState
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command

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
    if out.json:
        out.object({"forgotten": name})
    else:
        out.line(f"forgot the outbox {name}")


@command(
    outbox_command,
    epilog="A relay does the work, so one must be running. Rows are sent in their original order, and their work gets "
    "its original idempotency keys.",
)
@click.argument("name")
@click.option("--resend", is_flag=True, help="Send the lost rows again.")
@click.option("--dismiss", is_flag=True, help="Delete the lost rows. Their work does not happen again.")
@click.option("--dry-run", is_flag=True, help="Describe the lost rows without changing anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
async def recover(mesh: Mesh, out: Output, name: str, resend: bool, dismiss: bool, dry_run: bool, yes: bool) -> None:
    """Send again or dismiss the rows that a restored or emptied Redis has lost.

    A relay repairs a loss of up to ten minutes by itself.
    """
    from streammesh.inspection.outbox_reports import read_outboxes

    if (resend and dismiss) or not (resend or dismiss or dry_run):
        raise click.UsageError("pass either --resend or --dismiss; --dry-run shows the lost rows first")
    if name not in [outbox.report.name for outbox in await read_outboxes(mesh.store, mesh.keys, 0)]:
        raise _unknown(name)
    action, lost = "resend" if resend else "dismiss", await _ask(mesh, name, "count")
    if not out.json and lost["rows"] and (dry_run or not yes):
        _describe(out, lost)
    if lost["rows"] and not dry_run:
        confirmed(action, lost["rows"], "lost rows", yes)
        lost = await _ask(mesh, name, action)
    if out.json:
        out.object({"outbox": name, "action": None if dry_run else action, **lost})
    elif not lost["rows"]:
        out.line(f"the outbox {name} has no lost rows")
    elif dry_run:
        out.note(f"nothing was changed; run streammesh outbox recover {shlex.quote(name)} with --resend or --dismiss")
    else:
        out.line(f"{'the relay sends again' if resend else 'dismissed'} {_rows(lost['rows'])}")


async def _ask(mesh: Mesh, name: str, action: str) -> dict[str, Any]:
    from streammesh.inspection.outbox_requests import RECOVER_S, ask

    answer = await ask(mesh.store, mesh.keys, name, {"action": action}, RECOVER_S)
    if answer is None:
        raise WrongState(
            f"no relay of the outbox {name} has answered in {RECOVER_S:g} s; streammesh doctor shows whether one is "
            "working, and whether rows are still lost"
        )
    if "error" in answer:
        raise WrongState(f"the relay of the outbox {name} has changed nothing: {answer['error']}")
    return answer


def _describe(out: Output, lost: Mapping[str, Any]) -> None:
    first, last = (out.moment(1000 * lost[name]) for name in ("first_sent", "last_sent"))
    out.pairs([("lost", _rows(lost["rows"])), ("first sent", first), ("last sent", last), *lost["kinds"].items()])
    if (others := lost["rows"] - sum(lost["kinds"].values())) > 0:
        out.note(f"the kinds of {_rows(others)} are not shown")


def _rows(count: int) -> str:
    return f"{count} row{'s' * (count != 1)}"


def _unknown(name: str) -> Missing:
    return Missing(f"no relay has reported an outbox named {name!r}; streammesh doctor lists the outboxes")
