"""Builds the query for one page of a search in the archive."""

from __future__ import annotations

from typing import Any

from streammesh.sql_drivers.dedicated_connection import Statement
from streammesh.sql_storage.run_rows import as_text, header_digest
from streammesh.sql_storage.schema import StorageSchema, is_latest
from streammesh.store.storage.external_storage import RunQuery


def search_statement(schema: StorageSchema, query: RunQuery, after: tuple[Any, ...], limit: int) -> Statement:
    """Select the first line and the position of each run, newest first. ``after`` is an earlier row's position."""
    states = {f"state{n}": state for n, state in enumerate(query.states)}
    pairs = {f"pair{n}": header_digest(*pair) for n, pair in enumerate(query.headers)}
    joins = "".join(f" JOIN streammesh_header_rows {p} ON {p}.object = id AND {p}.pair = :{p}" for p in pairs)
    start = "pair0.run_start" if pairs else "started_at"
    times = {name: schema.parameter(name, "time") for name in ("since", "until", "ended_since", "ended_until")}
    conditions = {
        "states": f"state IN ({', '.join(f':{name}' for name in states)})",
        "workflow": "workflow = :workflow",
        "prefix": "run_id >= :prefix AND run_id < :prefix_end",
        "since": f"{start} >= {times['since']}",
        "until": f"{start} <= {times['until']}",
        "ended_since": f"finished_at >= {times['ended_since']}",
        # The second part follows from the first, and tells the search where to begin.
        "ended_until": f"finished_at < {times['ended_until']} AND {start} < {times['ended_until']}",
        "top_level": "parent_id IS NULL",
        "latest": is_latest(("mesh", "run_id")),
    }
    where = ["mesh = :mesh AND run_id IS NOT NULL", *(conditions[name] for name in conditions if getattr(query, name))]
    where += [f"{start} <= :last_time AND ({start}, run_id, key) < (:last_time, :last_id, :last_key)"] if after else []
    values = query._asdict() | states | pairs | dict(zip(("last_time", "last_id", "last_key"), after, strict=False))
    return (
        f"SELECT first_line, started_at, run_id, key FROM streammesh_objects o{joins} WHERE {' AND '.join(where)} "
        f"ORDER BY {start} DESC, run_id DESC, key DESC LIMIT {limit}"
    ), values | {"workflow": as_text(query.workflow), "prefix_end": f"{query.prefix}\x7f"}
