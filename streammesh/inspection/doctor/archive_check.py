"""The check of the run archive for `streammesh doctor`. It reads only Redis, so it needs no storage setting."""

from __future__ import annotations

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.overview import Overview
from streammesh.runs.archive.queue import UNATTENDED_AFTER_MS, ArchiveQueue
from streammesh.store.lenient_replies import fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys

#: How many runs that are set aside get their own finding, for each shard.
NAMED_RUNS = 5


async def examine_archive(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Report finished runs that stay in Redis because they cannot be archived, and objects that cannot be deleted."""
    states = [fields_of(await store.look("HGETALL", keys.archive_state(shard))) for shard in range(keys.shards)]
    return [
        *await _waiting(store, keys, overview, states),
        *await _set_aside(store, keys, states),
        *await _failed_cleanups(store, keys, states),
    ]


async def _waiting(store: Store, keys: Keys, overview: Overview, states: list[dict[str, str]]) -> list[Finding]:
    where = next((state["where"] for state in states if "where" in state), None)
    if where is None:
        return []
    counts = [whole(await store.look("ZCOUNT", keys.archive_queue(shard), 0, "+inf")) for shard in range(keys.shards)]
    held = f"{sum(counts)} finished {'run stays' if sum(counts) == 1 else 'runs stay'} in Redis"
    off = f"to stop archiving, run {command_line('archive off')}"
    if errors := [state["error"] for state, count in zip(states, counts, strict=True) if count and "error" in state]:
        return [Finding("archive", "fault", f"{held}: {errors[0]}", f"repair the storage, and agents catch up; {off}")]
    if sum(counts) and overview.now_ms - max(number(state.get("seen")) for state in states) > UNATTENDED_AFTER_MS:
        text = f"{held}, because no running agent has the storage {where}"
        cure = f"start an agent with STREAMMESH_STORAGE_URL; {off}"
        return [Finding("archive", "fault" if overview.agents else "note", text, cure)]
    return [Finding("archive", "ok", f"finished runs are written to {where}; {sum(counts)} waiting")]


async def _set_aside(store: Store, keys: Keys, states: list[dict[str, str]]) -> list[Finding]:
    findings = []
    for shard, state in enumerate(states):
        members = (
            list_of(await store.look("ZRANGE", keys.archive_queue(shard), "-inf", "(0", "BYSCORE")) if state else []
        )
        for member in members[:NAMED_RUNS]:
            id, error = await ArchiveQueue(store, keys).id_of(member), state.get(f"why {member}")
            cause = f"archiving it failed repeatedly: {error}" if error else "agents died repeatedly while archiving it"
            fix = "fix the cause" if error else "check the agents for out-of-memory kills and raise their memory limit"
            text = f"run {id} is set aside and stays in Redis, because {cause}"
            findings.append(Finding("archive", "fault", text, f"{fix}, then run {command_line('archive retry')}"))
        if members[NAMED_RUNS:]:
            text = f"{len(members) - NAMED_RUNS} more runs are set aside"
            findings.append(
                Finding("archive", "fault", text, f"fix the cause, then run {command_line('archive retry')}")
            )
    return findings


async def _failed_cleanups(store: Store, keys: Keys, states: list[dict[str, str]]) -> list[Finding]:
    cleanups, error = list[str](), ""
    for shard, state in enumerate(states):
        if state and (found := list_of(await store.look("ZRANGE", keys.archive_cleanups(shard), 0, -1))):
            cleanups, error = cleanups + found, state.get("cleanup_error", error)
    if not cleanups:
        return []
    folder = cleanups[0].partition(" ")[2].rpartition("/")[0]
    runs = "1 retried or erased run" if len(cleanups) == 1 else f"{len(cleanups)} retried or erased runs"
    text = f"the archive still has outdated copies of {runs}, for example in {folder}: {error}"
    return [Finding("archive", "fault", text, "let agents list and delete objects; they try again every ten minutes")]
