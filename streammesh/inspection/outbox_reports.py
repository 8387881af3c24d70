"""The reports in which SQL outbox relays tell operators about their outboxes.

One hash holds all reports of a mesh. A field is a kind and an outbox name, and its value is `<server ms> <JSON>`:

    counts <name>    the newest report that has counts
    working <name>   when a relay last reported no error
    error <name>     the newest error of a relay
    resent <name>    when a relay last sent lost rows again by itself, and how many it has sent in all
    rewind <name>    when a relay last found that the database had gone back in time, and between which times

Several relays report on one outbox. With separate fields, a broken relay and a working relay do not hide each other.
Reports never expire, because an outbox without a relay is the problem that they must show.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, number, whole
from streammesh.store.store import Store
from streammesh.text.printable import clean
from streammesh.wire.keys import Keys
from streammesh.wire.times import duration, iso

#: Relays report about every 5 seconds. An older report than this no longer describes the present.
STALE_S = 60.0
#: How long a database that has gone back in time is a fault and raises its alert.
REWIND_S = 3600.0
MAX_ERROR_CHARS = 500
_KINDS = ("counts", "working", "error")

#: Whether the relay can use ``streammesh_sent``. It is '' if that is unknown, as in a report that 0.4 stored.
SentTable = Literal["used", "missing", "forbidden", ""]


class _Mesh(Protocol):
    @property
    def store(self) -> Store: ...
    @property
    def keys(self) -> Keys: ...


@dataclass(frozen=True, slots=True)
class OutboxReport:
    """One relay's view of the outbox of the database ``name``. An unknown count is None.

    ``last_error`` describes the newest undeliverable row. ``relay_error`` says why this relay cannot work. ``held``
    counts the signals that wait for their run, and ``lost`` the rows that wait for `streammesh outbox recover`.
    ``schema`` is the argument of `Database`. ``unread_schemas`` names the other schemas whose outbox has old rows.
    ``shared`` means that another live mesh also takes rows from this outbox.
    """

    name: str
    backlog: int | None
    oldest_age_s: float | None
    undeliverable: int | None
    last_error: str = ""
    relay_error: str = ""
    held: int | None = None
    lost: int | None = None
    sent_table: SentTable = ""
    schema: str = ""
    unread_schemas: str = ""
    shared: bool = False


@dataclass(frozen=True, slots=True)
class Rewind:
    """The Unix times of the last relay commit that a database has, and of the last one that it had before."""

    has: float
    had: float
    age_s: float = 0.0

    def __str__(self) -> str:
        span, times = duration(self.had - self.has), f"from {iso(1000 * self.had)} to {iso(1000 * self.has)}"
        return f"the database has gone back in time by about {span}, {times}, but Redis has not"


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """The reports of all relays of one outbox. ``report`` has only the counts and errors that are not stale."""

    report: OutboxReport
    #: Seconds since any relay reported.
    silent_s: float
    #: Whether a relay has recently reported without an error.
    working: bool
    #: How many lost rows relays have sent again by themselves, and the seconds since the last one.
    resent: int = 0
    resent_age_s: float | None = None
    rewind: Rewind | None = None

    @property
    def rewound_s(self) -> float | None:
        """The seconds by which the database has recently gone back, if it has."""
        return self.rewind.had - self.rewind.has if self.rewind and self.rewind.age_s < REWIND_S else None


async def publish_report(mesh: _Mesh, report: OutboxReport) -> None:
    """Store a relay's report. Raises MeshError if Redis cannot take it."""
    parts: dict[str, dict[str, Any]] = {}
    if report.relay_error:
        parts["error"] = {"text": clean(report.relay_error[:MAX_ERROR_CHARS])}
    else:
        parts["working"] = {}
    if report.backlog is not None or report.undeliverable is not None:
        parts["counts"] = {
            "backlog": report.backlog,
            "oldest_age_s": 0 if report.backlog == 0 else report.oldest_age_s,
            "undeliverable": report.undeliverable,
            "text": clean(report.last_error[:MAX_ERROR_CHARS]),
            "held": report.held,
            "lost": report.lost,
            "sent_table": report.sent_table,
            "schema": clean(report.schema),
            "unread_schemas": clean(report.unread_schemas),
            "shared": report.shared,
        }
    pairs = [item for kind, part in parts.items() for item in (f"{kind} {report.name}", codec.encode(part))]
    await mesh.store.run("outbox_report", [mesh.keys.prefix(), mesh.keys.outboxes], pairs)


async def note_loss(mesh: _Mesh, name: str, rows: int, text: str, *, resent: bool) -> None:
    """Add the event for rows that Redis has lost, and count them if the relay sends them again by itself."""
    args = [name, "resent" if resent else "lost", rows, text]
    await mesh.store.run("outbox_note_loss", [mesh.keys.prefix(), mesh.keys.outboxes], args)


async def note_rewind(mesh: _Mesh, name: str, rewind: Rewind) -> None:
    """Record that the database has gone back in time."""
    pair = [f"rewind {name}", f"{rewind.has} {rewind.had}"]
    await mesh.store.run("outbox_report", [mesh.keys.prefix(), mesh.keys.outboxes], pair)


async def read_outboxes(store: Store, keys: Keys, now_ms: int) -> list[OutboxStatus]:
    """Return the status of each outbox that a relay has ever reported, sorted by name."""
    stored = fields_of(await store.look("HGETALL", keys.outboxes))
    return [_status(name, stored, now_ms) for name in sorted({field.partition(" ")[2] for field in stored})]


async def forget_outbox(store: Store, keys: Keys, name: str) -> bool:
    """Delete the reports and requests of a retired outbox, and return whether it had any reports."""
    await store.command("DEL", keys.outbox_requests(name))
    fields = (f"{kind} {name}" for kind in (*_KINDS, "resent", "rewind"))
    return bool(await store.command("HDEL", keys.outboxes, *fields))


def _status(name: str, stored: dict[str, str], now_ms: int) -> OutboxStatus:
    ages, fresh = [], {}
    for kind in _KINDS:
        at, _, body = stored.get(f"{kind} {name}", "").partition(" ")
        # If the server's clock was set back, an old report must not look recent.
        ages.append(abs(now_ms - whole(at)) / 1000)
        if ages[-1] <= STALE_S:
            with suppress(PayloadError):
                fresh[kind] = codec.decode_object(body)
    counts = fresh.get("counts", {})
    backlog, undeliverable, held, lost = (
        None if counts.get(name) is None else whole(counts[name])
        for name in ("backlog", "undeliverable", "held", "lost")
    )
    oldest, table = counts.get("oldest_age_s"), counts.get("sent_table")
    report = OutboxReport(
        name,
        backlog,
        None if oldest is None else max(0.0, number(oldest)),
        undeliverable,
        str(counts.get("text", "")),
        str(fresh.get("error", {}).get("text", "")),
        held,
        lost,
        table if table in ("used", "missing", "forbidden") else "",
        str(counts.get("schema", "")),
        str(counts.get("unread_schemas", "")),
        bool(counts.get("shared")),
    )
    at, _, resent = stored.get(f"resent {name}", "").partition(" ")
    resent_age_s = abs(now_ms - whole(at)) / 1000 if resent else None
    times = [*map(number, stored.get(f"rewind {name}", "").split())]
    rewind = Rewind(times[1], times[2], abs(now_ms - times[0]) / 1000) if len(times) == 3 else None
    return OutboxStatus(report, min(ages), "working" in fresh, whole(resent), resent_age_s, rewind)
