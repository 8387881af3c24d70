"""Deletes archived objects that must not stay. A deletion that fails is recorded in Redis, and retried later.

Such a cleanup is ``erased <key>``. Release 0.7 also recorded ``older <key>``, for the failures of a retried run. That
deletes nothing here, because only the journal shows which objects are outdated.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from streammesh.errors import StorageUnavailable
from streammesh.runs.archive.file_format import folder_of, is_ending, read_heads
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import whole
from streammesh.store.storage.external_storage import ExternalStorage

_RETRIED_END = '{"what":"superseded","was":"end"'


async def clean_up(storage: ExternalStorage, queue: ArchiveQueue, shard: int, cleanup: str) -> bool:
    """Perform a cleanup, and return whether it succeeded."""
    try:
        if cleanup.startswith("erased "):
            await storage.delete(cleanup.removeprefix("erased "))
    except StorageUnavailable as error:
        await queue.act(shard, "clean_up", cleanup, str(error))
        return False
    return True


async def outdated_copies(storage: ExternalStorage, head: RunRecord, life: str, texts: AsyncIterator[str]) -> list[str]:
    """Return the keys of the endings that a retried run's journal contains. A restore can have removed others."""
    times = {text.rpartition('"at":"')[2].rstrip('"}') async for text in texts if text.startswith(_RETRIED_END)}
    if not times:
        return []
    return [
        old.key
        async for old in read_heads(storage, is_ending, lambda *_: None, (f"{life:0>9}-",), folder_of(head.id))
        if old.head.fields.get("finished_at") in times
        and whole(old.head.fields.get("retries")) < whole(head.fields.get("retries"))
    ]
