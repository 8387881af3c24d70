"""The health of the SQL outboxes, for `streammesh doctor`. It reads the relays' reports, and needs no database."""

from __future__ import annotations

from collections.abc import Iterator

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.outbox_reports import STALE_S, OutboxReport, OutboxStatus, read_outboxes
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys
from streammesh.wire.sent_rows import SENT_TABLE
from streammesh.wire.times import duration

#: The same threshold as in the alert `StreammeshOutboxLate`.
LATE_S = 60.0
#: How long a loss that has healed is shown.
RESENT_S = 86400.0
#: How long a database that has gone back in time is shown.
REWIND_SHOWN_S = 7 * 86400.0
_READ_LOGS = "read the logs of the agents that run the relay"


async def examine_outboxes(store: Store, keys: Keys, now_ms: int) -> list[Finding]:
    """Report each outbox that has no working relay, is late, has undeliverable or lost rows, or keeps none."""
    found: list[Finding] = []
    for outbox in await read_outboxes(store, keys, now_ms):
        text = f"{outbox.report.name}: a relay is running; {outbox.report.backlog} waiting"
        found += [*_problems(outbox), *_losses(outbox)] or [Finding("outbox", "ok", text)]
    return found


def _problems(outbox: OutboxStatus) -> Iterator[Finding]:
    report, name = outbox.report, outbox.report.name
    if outbox.silent_s > STALE_S:
        text = f"{name}: no relay has reported for {duration(outbox.silent_s)}, so rows may be piling up"
        forget = command_line("outbox forget", name)
        fix = f"start an agent with agent.lifespan(db.relay); if the outbox is retired, run {forget}"
        yield Finding("outbox", "fault", text, fix)
        return
    if not outbox.working:
        text = f"{name}: no relay is working: {report.relay_error or 'the cause is unknown'}"
        yield Finding("outbox", "fault", text, f"{_READ_LOGS}; waiting rows are sent once you have fixed the cause")
    elif report.relay_error:
        yield Finding("outbox", "note", f"{name}: a relay failed in the last minute: {report.relay_error}", _READ_LOGS)
    elif report.backlog is None or report.undeliverable is None:
        yield Finding("outbox", "note", f"{name}: a relay is running, but has not counted the rows", _READ_LOGS)
    if report.oldest_age_s is not None and report.oldest_age_s > LATE_S:
        text = f"{name}: {report.backlog} waiting, the oldest for {duration(report.oldest_age_s)}"
        yield Finding("outbox", "fault", text, f"if the backlog is not shrinking, {_READ_LOGS}")
    if report.undeliverable:
        text = f"{name}: {report.undeliverable} undeliverable; the newest: {report.last_error}"
        fix = f"retry a row with {_path(report)}UPDATE streammesh_outbox SET error = NULL WHERE seq = N, or DELETE it"
        yield Finding("outbox", "fault", text, fix)
    if report.held:
        text = f"{name}: {report.held} signals wait for a failed run, or behind lost rows"
        yield Finding("outbox", "note", text, "retry those runs; the column streammesh_outbox.error names each one")
    if report.unread_schemas:
        text = f"{name}: rows wait in the outboxes of other schemas, which its relay does not read"
        fix = "move the rows, or run a relay for each schema: see docs/reference/sql.md#tenant-schemas-and-roles"
        # With a fixed schema, no new row of this application goes there, so they may belong to another one.
        yield Finding("outbox", "note" if report.schema else "fault", f"{text}: {report.unread_schemas}", fix)


def _losses(outbox: OutboxStatus) -> Iterator[Finding]:
    report, name = outbox.report, outbox.report.name
    if report.shared:
        text = f"{name}: another live mesh also takes rows from this outbox, so each mesh gets only some of them"
        yield Finding("outbox", "fault", text, "stop the relays of one mesh: see docs/operations/restore.md")
    if outbox.rewind and outbox.rewind.age_s < REWIND_SHOWN_S:
        fix = "reconcile that time by hand: see docs/operations/restore.md#restore-the-sql-database"
        yield Finding("outbox", "fault" if outbox.rewound_s else "note", f"{name}: {outbox.rewind}", fix)
    if report.lost:
        text = f"{name}: {report.lost} sent rows are lost or went to another mesh, and wait until you decide"
        yield Finding("outbox", "fault", text, command_line("outbox recover --dry-run", name))
    if outbox.resent_age_s is not None and outbox.resent_age_s < RESENT_S:
        text = f"{name}: Redis lost writes {duration(outbox.resent_age_s)} ago, and the relay sent its rows again"
        yield Finding("outbox", "note", text, "work that bypassed the outbox may be lost: see docs/guarantees.md")
    unprotected = f"{name}: sent rows are not kept, so their work is lost if Redis loses its recent writes"
    if report.sent_table == "missing":
        create = f"{_path(report)}{'; '.join(SENT_TABLE)};"
        yield Finding("outbox", "note", unprotected, f"call db.create_tables(), or run: {create}")
    elif report.sent_table == "forbidden":
        grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON streammesh_sent TO <the agents' role>;"
        yield Finding("outbox", "note", unprotected, f"run: {_path(report)}{grant}")


def _path(report: OutboxReport) -> str:
    """Return the SQL that makes the following statements find the outbox's tables."""
    quoted = report.schema.replace('"', '""')
    return f'SET search_path TO "{quoted}"; ' if quoted else ""
