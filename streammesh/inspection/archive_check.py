"""The check of the run archive for `streammesh doctor`. It reads only Redis, so it needs no storage setting."""

from __future__ import annotations

from streammesh.inspection.overview import Overview
from streammesh.inspection.server_checks import Finding
from streammesh.store.lenient_replies import fields_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: An agent that has the storage looks for finished runs every few seconds.
UNATTENDED_AFTER_MS = 60_000


async def examine_archive(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Report finished runs that stay in Redis because they cannot be archived."""
    states = [fields_of(await store.look("HGETALL", keys.archive_state(shard))) for shard in range(keys.shards)]
    where = next((state["where"] for state in states if "where" in state), None)
    if where is None:
        return []
    counts = [whole(await store.look("ZCARD", keys.archive_queue(shard))) for shard in range(keys.shards)]
    held = f"{sum(counts)} finished {'run stays' if sum(counts) == 1 else 'runs stay'} in Redis"
    off = "to stop archiving, run streammesh archive off"
    if errors := [state["error"] for state, count in zip(states, counts, strict=True) if count and "error" in state]:
        return [Finding("archive", "fault", f"{held}: {errors[0]}", f"repair the storage, and agents catch up; {off}")]
    if sum(counts) and overview.now_ms - max(number(state.get("seen")) for state in states) > UNATTENDED_AFTER_MS:
        text = f"{held}, because no running agent has the storage {where}"
        cure = f"start an agent with STREAMMESH_STORAGE_URL; {off}"
        return [Finding("archive", "fault" if overview.agents else "note", text, cure)]
    return [Finding("archive", "ok", f"finished runs are written to {where}; {sum(counts)} waiting")]
