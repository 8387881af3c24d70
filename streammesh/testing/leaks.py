"""Detection of keys that a test leaves behind without a TTL."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # Avoid importing the client in pytest sessions that never use these fixtures.
    from streammesh import Mesh


#: Keys that may exist without a TTL, by their first segment after the prefix.
_PERSISTENT_KINDS = """
meta clock caps cap offers agents members events refused control broadcast sweep inboxes tasks due dead letters runs
workflows auctions votes topic topics gated limits limit weights arrivals ended started tally halted-runs failed-runs
totals bulks outbox
"""
PERSISTENT_KINDS = frozenset(_PERSISTENT_KINDS.split())


async def _keys(mesh: Mesh) -> list[str]:
    found: set[str] = set()
    for shard in range(mesh.keys.shards):
        cursor = "0"
        while True:
            cursor, batch = await mesh.store.command(
                "SCAN", cursor, "MATCH", mesh.keys.prefix(shard) + "*", "COUNT", 1000
            )
            found.update(batch)
            if str(cursor) == "0":
                break
    return sorted(found)


async def leaked_keys(mesh: Mesh) -> list[str]:
    """Return a description of each unfinished task or run, and of each key that unexpectedly has no TTL."""
    leaks = []
    keys = await _keys(mesh)
    ttls = await mesh.store.commands([("PTTL", key) for key in keys])
    for key, ttl in zip(keys, ttls, strict=True):
        if ttl != -1:
            continue
        kind, _, rest = key.partition("}:")[2].partition(":")
        if kind in ("task", "run"):
            state = await mesh.store.command("HGET", key, "state")
            leaks.append(f"{kind} {rest} is {state}, without a TTL")
        elif kind in ("inbox", "mail") and await mesh.store.command("ZSCORE", f"{mesh.keys.prefix()}vanished", rest):
            # The next sweep deletes the streams of a dead agent.
            continue
        elif kind == "large" and rest.startswith("~"):
            # Agents delete a large value after its last holder.
            continue
        elif kind not in PERSISTENT_KINDS:
            leaks.append(f"{key} has no TTL")
        elif kind in ("tasks", "runs", "due"):
            count = await mesh.store.command("ZCARD" if kind == "due" else "XLEN", key)
            if count:
                leaks.append(f"{key} holds {count} unfinished entries")
    return leaks
