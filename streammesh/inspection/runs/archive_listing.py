"""Searches the archive. It has no index, so a search reads the first line of every object that may match."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from datetime import datetime

from streammesh.errors import InvalidPayload
from streammesh.inspection.list_filters import since_text
from streammesh.inspection.runs.run_conditions import RunConditions
from streammesh.runs.archive.file_format import ArchivedHead, is_ending, read_heads
from streammesh.runs.record import CONTINUED
from streammesh.store.storage.external_storage import ExternalStorage, safe_name


async def search_archive(
    storage: ExternalStorage,
    states: Collection[str],
    on_damaged: Callable[[str, InvalidPayload], object],
    *,
    workflow: str | None,
    headers: Mapping[str, str] | None,
    since: datetime | None,
    until: datetime | None,
    prefix: str | None,
    conditions: RunConditions,
) -> AsyncIterator[ArchivedHead]:
    """Yield the archived runs that match the filters of `RunListing.runs`, in any order."""
    first, last = since_text(since), since_text(until, "until")
    start = safe_name(prefix or "").partition("~")[0]
    async for found in read_heads(storage, None if CONTINUED in states else is_ending, on_damaged, (start,)):
        head, started = found.head, found.head.fields.get("started_at", "")
        if (
            head.fields.get("state") in states
            and head.id.startswith(prefix or "")
            and workflow in (None, "", head.workflow, f"{head.workflow}@{head.fields.get('version', '1')}")
            and (headers or {}).items() <= head.headers.items()
            and first <= started
            and (not last or started < last)
            and conditions.met_by(head.fields)
        ):
            yield found
